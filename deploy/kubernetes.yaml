# A mesh in a cluster. Only the workers' image contains the application, so a deploy restarts no voter:
#
#   docker build --tag zmesh-server --target server --file deploy/Dockerfile .
#   docker build --tag zmesh-node --file deploy/Dockerfile .
#
# All pods but the founder wait for their join strings. Create these once:
#
#   kubectl apply --filename deploy/kubernetes.yaml
#   kubectl wait statefulset/zmesh-founder --for=jsonpath='{.status.availableReplicas}'=1 --timeout=5m
#   kubectl exec zmesh-founder-0 -- zmesh invite --machines 100 --address tcp://zmesh-founder-0.zmesh:7650 |
#     kubectl create secret generic zmesh-join --from-file=string=/dev/stdin
#   kubectl exec zmesh-founder-0 -- zmesh invite --ephemeral --machines 1000000 --valid 365d \
#     --address tcp://zmesh-founder-0.zmesh:7650 |
#     kubectl create secret generic zmesh-join-ephemeral --from-file=string=/dev/stdin
#
# All pods must run one version of zmesh. To upgrade it, scale them all to zero first, as docs/upgrading.md shows.
apiVersion: v1
kind: Service
metadata:
  name: zmesh
spec:
  clusterIP: None # the name resolves to all pods: nodes find each other by it
  publishNotReadyAddresses: true # so that they find each other before they are ready
  selector:
    app: zmesh
  ports:
    - name: zmesh
      port: 7650
---
# It creates the mesh, and admits the others. Keep its volume: the root CA key is there.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zmesh-founder
spec:
  serviceName: zmesh
  replicas: 1 # stated, so that applying this file starts the founder again after an upgrade
  # Kubernetes would update both sets of voters at once. When zmesh-node has rolled out, delete the founder's pod.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: zmesh, role: founder}
  template:
    metadata:
      labels: {app: zmesh, role: founder}
    spec:
      terminationGracePeriodSeconds: 30
      # By default the kubelet opens all files to the group at each mount, and a node refuses keys that are so.
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      affinity: # two voters on one machine would fail together
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: zmesh}}}
      containers:
        - name: node
          image: zmesh-server
          securityContext:
            {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
          env:
            - {name: ZMESH_DISCOVER, value: "dns://zmesh"}
            - {name: ZMESH_MDNS, value: "0"}
          ports:
            - containerPort: 7650
          readinessProbe:
            exec:
              command: [zmesh, ready]
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi
---
# Servers that stay. With the founder, they are the three voters of the Raft store.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zmesh-node
spec:
  serviceName: zmesh
  replicas: 2
  podManagementPolicy: Parallel # a voter may need the others to become ready again
  selector:
    matchLabels: {app: zmesh, role: node}
  template:
    metadata:
      labels: {app: zmesh, role: node}
    spec:
      terminationGracePeriodSeconds: 30
      # By default the kubelet opens all files to the group at each mount, and a node refuses keys that are so.
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      affinity: # two voters on one machine would fail together
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: zmesh}}}
      containers:
        - name: node
          image: zmesh-server
          securityContext:
            {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
          env:
            - {name: ZMESH_DISCOVER, value: "dns://zmesh"}
            - {name: ZMESH_MDNS, value: "0"}
            - name: ZMESH_JOIN # for the first start of a pod. Keep the secret: without it no pod starts
              valueFrom:
                secretKeyRef: {name: zmesh-join, key: string}
          ports:
            - containerPort: 7650
          readinessProbe:
            exec:
              command: [zmesh, ready]
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi
---
# Ephemeral machines that run the application. Scale them freely: they never vote, and are forgotten when they are gone.
# While the founder is down, a new pod cannot join, and is restarted until it can.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zmesh-worker
spec:
  replicas: 2
  strategy:
    # An old worker stops only after its replacement is ready.
    rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}
  selector:
    matchLabels: {app: zmesh-worker}
  template:
    metadata:
      labels: {app: zmesh-worker}
    spec:
      terminationGracePeriodSeconds: 30 # running calls and jobs get 20 s to finish
      securityContext: {runAsNonRoot: true, runAsUser: 1000}
      containers:
        - name: worker
          image: zmesh-node
          securityContext:
            {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
          command: [zmesh-node, --agent, app, --workers, "2"]
          resources: # adjust these to your application
            requests: {cpu: 500m, memory: 512Mi}
          env:
            - {name: ZMESH_DISCOVER, value: "dns://zmesh"}
            - {name: ZMESH_MDNS, value: "0"}
            - name: ZMESH_JOIN # every new pod needs it, so replace the secret before it expires
              valueFrom:
                secretKeyRef: {name: zmesh-join-ephemeral, key: string}
          ports:
            - containerPort: 7650
          readinessProbe:
            exec:
              command: [zmesh, ready]
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - {name: data, emptyDir: {}} # a restarted container keeps its name and keys
---
# Keeps a majority of the Raft voters running while machines of the cluster are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zmesh
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: zmesh
