# A service whose pods have random names and no volumes. Its program calls Cluster.from_env().
#
#   kubectl create secret generic shop --from-literal=secret="$(openssl rand -base64 32)"
#   kubectl apply -f deployment.yaml
#
# THE DATA IS IN THE MEMORY OF THE PODS. It survives rollouts, scaling, and the loss of a minority of the voters.
# When all pods end, everything is lost: keys, queues, locks, and the state of jobs. The next pods found an empty cluster,
# whose revisions and fencing tokens begin at 1 again. For data that must last, use statefulset.yaml.
apiVersion: v1
kind: Service
metadata:
  name: shop-peers
spec:
  clusterIP: None # headless: its name has the addresses of all pods
  publishNotReadyAddresses: true # required: pods that the name hides could be overlooked by a second founding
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
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0} # a pod ends only after its successor has the data
  minReadySeconds: 5
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      containers:
        - name: shop
          image: registry.example.org/shop:1
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: REPLIKV_ADDRESS
              value: $(POD_IP):7001
            - name: REPLIKV_JOIN
              value: shop-peers:7001
            - name: REPLIKV_EXPECT # at most `replicas`
              value: "3"
            - name: REPLIKV_SECRET
              valueFrom: {secretKeyRef: {name: shop, key: secret}}
          ports: [{name: replikv, containerPort: 7001}, {name: http, containerPort: 8000}]
          readinessProbe: # let your program answer it by cluster.ready()
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
---
apiVersion: policy/v1
kind: PodDisruptionBudget # if several machines are drained, the pods stop one after the other
metadata:
  name: shop
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: shop}
