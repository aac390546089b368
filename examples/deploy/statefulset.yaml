# An application that calls Cluster.from_env(), run as a StatefulSet with a persistent volume per pod. The same manifest
# bootstraps, restarts and scales the cluster. See docs/kubernetes.md.
#
# Set the image and the bucket below, then:
#
#   kubectl create secret generic shop --from-literal=secret="$(openssl rand -base64 32)"
#   kubectl create secret generic shop-backup \
#     --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl apply -f statefulset.yaml
#
# To scale up, raise `replicas` and leave REPLIKV_MEMBERS unchanged. Scale down by one pod at a time, and remove its
# member once the pod has stopped:
#
#   kubectl scale statefulset shop --replicas=4
#   kubectl wait --for=delete pod/shop-4
#   kubectl exec shop-0 -- replikv member remove shop-4
apiVersion: v1
kind: Service
metadata:
  name: shop-peers # for peer discovery only; route HTTP traffic through a separate Service
spec:
  clusterIP: None # headless: the name resolves to every pod, and each pod gets its own DNS name
  publishNotReadyAddresses: true # required: pods must find each other before they can pass the startup probe
  selector: {app: shop}
  ports: [{name: replikv, port: 7001}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop-peers
  replicas: 3
  podManagementPolicy: Parallel # required: no pod passes the startup probe until a majority is running
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      terminationGracePeriodSeconds: 60 # 20 s for open requests, 20 s for a running job, and a backup
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          # A node that runs two of three pods takes the quorum down with it, so a pod stays Pending instead.
          whenUnsatisfiable: DoNotSchedule
          minDomains: 3 # even while only two nodes are usable; remove this line if you have fewer than three nodes
          nodeTaintsPolicy: Honor # don't count control plane, cordoned or unreachable nodes
          labelSelector:
            matchLabels: {app: shop}
      securityContext: # with the container's securityContext, this meets the restricted Pod Security level
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shop
          image: registry.example.org/shop:1 # your image, or one built from the Dockerfile in this directory
          env:
            - name: REPLIKV_NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: REPLIKV_MEMBERS # the initial members; all of them must be running to bootstrap
              value: shop-0=shop-0.shop-peers:7001,shop-1=shop-1.shop-peers:7001,shop-2=shop-2.shop-peers:7001
            - name: REPLIKV_JOIN
              value: shop-peers:7001
            - name: REPLIKV_ADDRESS
              value: $(REPLIKV_NODE).shop-peers:7001
            - name: REPLIKV_LISTEN # IPv6 and IPv4, or IPv4 alone on a host without IPv6
              value: "[::]:7001"
            - name: REPLIKV_ZONE # spread the votes over nodes, so that losing one node does not lose the quorum
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: REPLIKV_DATA_DIR
              value: /data/replikv
            - name: REPLIKV_BACKUP # needs the s3 extra; a directory on a ReadWriteMany volume works too
              value: s3://BUCKET/shop
            - name: REPLIKV_SECRET
              valueFrom: {secretKeyRef: {name: shop, key: secret}}
          envFrom: [{secretRef: {name: shop-backup}}] # the AWS_* variables
          ports: [{name: replikv, containerPort: 7001}, {name: http, containerPort: 8000}]
          # Answer /ready with cluster.ready(), so that a rollout waits until each pod has caught up. Don't use it as a
          # readiness or liveness probe: it is false without a quorum, when pods can still serve local reads.
          startupProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            failureThreshold: 300 # 10 minutes to bootstrap, restore a backup or catch up
          livenessProbe: # answer /healthy with cluster.healthy()
            httpGet: {path: /healthy, port: http}
            timeoutSeconds: 10 # without a quorum, every worker may be waiting for a write
            failureThreshold: 6
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
---
# The pod's peer listens on port 7001 and worker N on 7001+N. Old and new workers overlap during a reload, so 7001-7065
# is enough for 32 workers per pod. The network plugin must support endPort. If the namespace restricts egress, also
# allow these ports, DNS and the backup location there.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop
spec:
  podSelector:
    matchLabels: {app: shop}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: shop}}}] # replication: only between these pods
      ports: [{protocol: TCP, port: 7001, endPort: 7065}]
    - ports: [{protocol: TCP, port: 8000}] # HTTP: from anywhere
---
apiVersion: policy/v1
kind: PodDisruptionBudget # when several nodes are drained, evict one pod at a time
metadata:
  name: shop
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: shop}
