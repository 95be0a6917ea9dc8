# A Serve application that uses the group of raycluster.yaml through its gateways.
# See docs/operations/platforms.md.
apiVersion: ray.io/v1
kind: RayService
metadata: {name: visits}
spec:
  upgradeStrategy: {type: NewCluster}
  serveConfigV2: |
    applications:
      - name: visits
        import_path: service:build
        args: {url: "rayraft://kv-gateway:7450/kv"}
  rayClusterConfig:
    rayVersion: "2.61.0"
    authOptions: {mode: token}
    headGroupSpec:
      template:
        spec:
          containers: &containers
            - name: ray
              image: IMAGE
              resources: {limits: {cpu: 2, memory: 4Gi}}
              env:
                - {name: RAYRAFT_TOKEN, valueFrom: {secretKeyRef: {name: kv-gateway-token, key: token}}}
                - {name: RAYRAFT_CA_FILE, value: /ca/tls.crt}
              volumeMounts: [{name: ca, mountPath: /ca, readOnly: true}]
          volumes: &volumes  # the certificate without its key
            - {name: ca, secret: {secretName: kv-gateway-tls, items: [{key: tls.crt, path: tls.crt}]}}
    workerGroupSpecs:
      - groupName: serve
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        template:
          spec: {containers: *containers, volumes: *volumes}
