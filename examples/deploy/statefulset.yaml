# A replicated service with a persistent volume per pod. The same manifest bootstraps, restarts and scales the cluster.
#
#   kubectl create secret generic service --from-literal=secret="$(openssl rand -base64 32)"
#   kubectl apply -f statefulset.yaml
#
# To scale up, raise `replicas` and leave MEMBERS unchanged. To scale down, first remove the pods with the highest
# ordinals from the cluster, then lower `replicas`:
#
#   kubectl exec service-0 -- python remove.py service-4 service-3
#   kubectl scale statefulset service --replicas=3
#
# If a NetworkPolicy applies to these pods, allow ports 7001 and 7002 (for remove.py) between them.
apiVersion: v1
kind: Service
metadata:
  name: service
spec:
  clusterIP: None # headless: the name resolves to every pod, and each pod gets its own DNS name
  publishNotReadyAddresses: true # pods must find each other before they can become ready
  selector: {app: service}
  ports: [{name: replikv, port: 7001}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: service
spec:
  serviceName: service
  replicas: 3
  podManagementPolicy: Parallel # no pod becomes ready until a majority is running
  selector:
    matchLabels: {app: service}
  template:
    metadata:
      labels: {app: service}
    spec:
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          # Only a preference, because a volume can tie its pod to one node or zone. Check the placement with
          # `kubectl get pods -o wide`: a node that runs two of three pods takes the quorum down with it.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: service}
      containers:
        - name: service
          image: registry.example.org/service:1 # built from the Dockerfile in this directory
          command: [python, service.py]
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MEMBERS # the initial members; all of them must be running to bootstrap
              value: service-0=service-0.service:7001,service-1=service-1.service:7001,service-2=service-2.service:7001
            - name: JOIN
              value: service:7001
            - name: ADDRESS
              value: $(NODE).service:7001
            - name: LISTEN # IPv6 and IPv4, or IPv4 alone on a host without IPv6
              value: "[::]:7001"
            - name: DATA_DIR
              value: /data/replikv
            - name: READY_FILE
              value: /tmp/ready
            - name: REPLIKV_SECRET
              valueFrom: {secretKeyRef: {name: service, key: secret}}
          ports: [{name: replikv, containerPort: 7001}]
          # service.py creates this file once it is safe to restart the next pod. The file stays if quorum is lost
          # later, so the probe paces rollouts without taking running pods out of service.
          readinessProbe:
            exec: {command: [test, -f, /tmp/ready]}
            periodSeconds: 2
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget # when several nodes are drained, evict one pod at a time
metadata:
  name: service
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: service}
