# A group of three nodes, each in its own zone and on its own volume, and two gateways.
# See docs/operations/platforms.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raft-a}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raft-b}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raft-c}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
# `kubectl drain` evicts one node's pod at a time, so the group keeps its majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kv-raft}
spec:
  minAvailable: 2
  selector: {matchLabels: {ray.io/cluster: kv, pool: raft}}
---
# Losing Ray's head stops the group, so a drain waits until you delete this pod yourself.
# Remove this budget if you set gcsFaultToleranceOptions.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kv-head}
spec:
  minAvailable: 1
  selector: {matchLabels: {ray.io/cluster: kv, ray.io/node-type: head}}
---
apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: kv}
spec:
  rayVersion: "2.61.0"
  authOptions: {mode: token}
  headGroupSpec:
    template:
      spec:
        containers:
          - name: ray
            image: IMAGE
            resources: {limits: {cpu: 2, memory: 4Gi}}
            # For a group with an archive. The nodes and the program that calls `start` all need the credentials.
            envFrom: &credentials [{secretRef: {name: archive-credentials, optional: true}}]
  workerGroupSpecs:
    # Each node has its own worker group, because the pods of one group would all claim the same volume.
    - groupName: raft-a
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {pool: raft, ray.io/availability-zone: ZONE-A}
      rayStartParams: {num-cpus: "0"}  # keeps ordinary tasks off these pods
      template:
        spec:
          nodeSelector: {topology.kubernetes.io/zone: ZONE-A}
          securityContext: &owner {fsGroup: 100, fsGroupChangePolicy: OnRootMismatch}
          containers: &containers
            - name: ray
              image: IMAGE
              resources: {limits: {cpu: 2, memory: 4Gi}}
              envFrom: *credentials
              volumeMounts: [{name: data, mountPath: /data}]
          volumes: [{name: data, persistentVolumeClaim: {claimName: raft-a}}]
    - groupName: raft-b
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {pool: raft, ray.io/availability-zone: ZONE-B}
      rayStartParams: {num-cpus: "0"}
      template:
        spec:
          nodeSelector: {topology.kubernetes.io/zone: ZONE-B}
          securityContext: *owner
          containers: *containers
          volumes: [{name: data, persistentVolumeClaim: {claimName: raft-b}}]
    - groupName: raft-c
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {pool: raft, ray.io/availability-zone: ZONE-C}
      rayStartParams: {num-cpus: "0"}
      template:
        spec:
          nodeSelector: {topology.kubernetes.io/zone: ZONE-C}
          securityContext: *owner
          containers: *containers
          volumes: [{name: data, persistentVolumeClaim: {claimName: raft-c}}]
    # The rest of this file serves clients outside the Ray cluster. Delete it if you have none.
    - groupName: gateway
      replicas: 2
      minReplicas: 2
      maxReplicas: 2
      template:
        metadata:
          annotations: {ray.io/overwrite-container-cmd: "true"}
        spec:
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector: {matchLabels: {ray.io/cluster: kv, ray.io/group: gateway}}
          containers:
            - name: ray
              image: IMAGE
              resources: {limits: {cpu: 2, memory: 2Gi}}
              command: [bash, -c]
              args:  # rayStartParams have no effect on this group, so Ray's options go here
                - >-
                  ray start --address "$RAY_ADDRESS" --num-cpus 0 --metrics-export-port 8080 &&
                  exec rayraft gateway --host 0.0.0.0 --port 7450
                  --token-file /secrets/token --cert /secrets/tls.crt --key /secrets/tls.key
              startupProbe: {tcpSocket: {port: 7450}, periodSeconds: 2, failureThreshold: 90}
              readinessProbe: {tcpSocket: {port: 7450}, periodSeconds: 2}
              livenessProbe: {tcpSocket: {port: 7450}, periodSeconds: 10}
              volumeMounts: [{name: secrets, mountPath: /secrets, readOnly: true}]
          volumes:
            - name: secrets  # never mount these with subPath, because Kubernetes does not update such mounts
              projected: {sources: [{secret: {name: kv-gateway-token}}, {secret: {name: kv-gateway-tls}}]}
---
apiVersion: v1
kind: Service
metadata: {name: kv-gateway}
spec:
  selector: {ray.io/cluster: kv, ray.io/group: gateway}
  ports: [{name: rayraft, port: 7450}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kv-gateway}
spec:
  minAvailable: 1
  selector: {matchLabels: {ray.io/cluster: kv, ray.io/group: gateway}}
