# An application that calls Cluster.from_env(), run as a Deployment. See docs/kubernetes.md.
#
# Set the image and the bucket below, then:
#
#   kubectl create secret generic shop --from-literal=secret="$(openssl rand -base64 32)"
#   kubectl create secret generic shop-backup \
#     --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl apply -f deployment.yaml
#
# Each pod keeps its replica on an emptyDir, which survives container restarts but is deleted with the pod. If all pods
# are lost, their replacements restore the latest backup. Losing a majority at once can lose the most recent writes; if
# that is unacceptable, use statefulset.yaml.
apiVersion: v1
kind: Service
metadata:
  name: shop-peers # for peer discovery only; route HTTP traffic through a separate Service
spec:
  clusterIP: None # headless: the name resolves to the address of every pod
  publishNotReadyAddresses: true # required: bootstrap and recovery assume that a pod missing from DNS is gone
  selector: {app: shop}
  ports: [{name: replikv, port: 7001}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0} # stop a pod only once its replacement has the data
  minReadySeconds: 5
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      # 20 s for open requests, 20 s for a running job, and a backup. Pass uvicorn --timeout-graceful-shutdown 20,
      # or one open stream delays the shutdown until the pod is killed, and it never hands over its vote.
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints: # pods share a node only if there are more pods than nodes
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule # a full node can leave a pod Pending; ScheduleAnyway makes this a preference
          nodeTaintsPolicy: Honor # don't count control plane, cordoned or unreachable nodes
          labelSelector:
            matchLabels: {app: shop}
          matchLabelKeys: [pod-template-hash] # during a rollout, don't count the pods that are being replaced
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
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: REPLIKV_ADDRESS # IPv6 needs the brackets, and IPv4 allows them
              value: "[$(POD_IP)]:7001"
            - name: REPLIKV_JOIN
              value: shop-peers:7001
            - name: REPLIKV_EXPECT # pods needed to bootstrap; at most `replicas`; above 1, writes need two pods
              value: "3"
            - name: REPLIKV_ZONE # spread the votes over nodes, so that losing one node does not lose the quorum
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: REPLIKV_DATA_DIR
              value: /data/replikv
            - name: REPLIKV_EPHEMERAL # the directory disappears with the pod
              value: "true"
            - name: REPLIKV_BACKUP # required; needs the s3 extra, or use a directory on a ReadWriteMany volume
              value: s3://BUCKET/shop
            - name: REPLIKV_SECRET
              valueFrom: {secretKeyRef: {name: shop, key: secret}}
          envFrom: [{secretRef: {name: shop-backup}}] # the AWS_* variables
          ports: [{name: replikv, containerPort: 7001}, {name: http, containerPort: 8000}]
          # Answer /ready with cluster.ready(), so that a rollout waits until each new pod has caught up. Don't use it
          # as a readiness or liveness probe: it is false without a quorum, when pods can still serve local reads.
          startupProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            failureThreshold: 300 # 10 minutes to bootstrap, restore a backup or catch up
          livenessProbe: # answer /healthy with cluster.healthy()
            httpGet: {path: /healthy, port: http}
            timeoutSeconds: 10 # without a quorum, every worker may be waiting for a write
            failureThreshold: 6
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp} # gunicorn needs a writable /tmp
      volumes:
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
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
