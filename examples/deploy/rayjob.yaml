# A job with scratch disks, whose group continues from its archive at each attempt.
# See docs/operations/platforms.md.
apiVersion: ray.io/v1
kind: RayJob
metadata: {name: kv-job}
spec:
  entrypoint: python /home/ray/app/pipeline.py /data/pipeline s3://BUCKET/pipeline
  backoffLimit: 3
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: "2.61.0"
    authOptions: {mode: token}
    enableInTreeAutoscaling: true
    autoscalerOptions: {version: v2}
    headGroupSpec:
      template:
        spec:
          containers:
            - name: ray
              image: IMAGE
              resources: {limits: {cpu: 2, memory: 4Gi}}
              envFrom: [{secretRef: {name: archive-credentials}}]
    workerGroupSpecs:
      - groupName: raft
        replicas: 0  # `rayraft.start` requests the pods that it needs from the autoscaler
        minReplicas: 0
        maxReplicas: 5
        labels: {pool: raft}
        template:
          metadata: {labels: {app: kv-job-raft}}
          spec:
            securityContext: {fsGroup: 100, fsGroupChangePolicy: OnRootMismatch}
            affinity:
              podAntiAffinity:  # rayraft treats each pod as a machine
                requiredDuringSchedulingIgnoredDuringExecution:
                  - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: kv-job-raft}}}
            containers:
              - name: ray
                image: IMAGE
                resources: {limits: {cpu: 2, memory: 4Gi}}
                envFrom: [{secretRef: {name: archive-credentials}}]
                volumeMounts: [{name: data, mountPath: /data}]
            volumes: [{name: data, emptyDir: {}}]
