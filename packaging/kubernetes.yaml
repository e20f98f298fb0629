# A cluster of three members on Kubernetes 1.30 or later. Build the image with `docker build -t shkv .`, push it to your registry, and set
# its name below. Then: kubectl apply -f packaging/kubernetes.yaml
#
# Pods connect to shkv-client:7400, or with HTTP to shkv-client:8080. docs/operate/containers.md describes how to add and remove members.
#
# Without a secret, every program that can reach the members can use the cluster. To close it, create a secret, and uncomment the lines below
# that use it:
#   shkv secret | kubectl create secret generic shkv --from-file=secret=/dev/stdin

apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shkv
  labels: {app: shkv}
spec:
  serviceName: shkv
  replicas: 3
  podManagementPolicy: Parallel # a member is ready only after others have started
  minReadySeconds: 10           # during an update, each member can catch up before the next one stops
  selector:
    matchLabels: {app: shkv}
  template:
    metadata:
      labels: {app: shkv}
    spec:
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints: # members run on different machines if possible
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shkv}
      containers:
        - name: shkv
          image: shkv
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # - {name: SHKV_SECRET_FILE, value: /run/secrets/shkv/secret}
          # The same for all members, including later ones: --join has the addresses of the first three.
          args:
            - serve
            - --bootstrap
            - --join=shkv-0.shkv:7400,shkv-1.shkv:7400,shkv-2.shkv:7400
            - --name=$(POD_NAME)
            - --advertise=$(POD_NAME).shkv:7401
            - --data=/data
            - --listen=0.0.0.0:7400
            - --node-listen=0.0.0.0:7401
            - --http=0.0.0.0:8080
          ports:
            - {name: balancer, containerPort: 7400}
            - {name: node, containerPort: 7401}
            - {name: http, containerPort: 8080}
          startupProbe: # a member reads its log before it responds
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              sleep: {seconds: 5} # until the services have stopped sending requests to it
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            # - {name: secret, mountPath: /run/secrets/shkv, readOnly: true}
      # volumes:
      #   - {name: secret, secret: {secretName: shkv, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
# Gives each member a DNS name, also before it is ready, so that members can find each other.
apiVersion: v1
kind: Service
metadata:
  name: shkv
  labels: {app: shkv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: shkv}
  ports:
    - {name: balancer, port: 7400}
    - {name: node, port: 7401}
---
# For clients: distributes connections over the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: shkv-client
  labels: {app: shkv}
spec:
  selector: {app: shkv}
  ports:
    - {name: balancer, port: 7400}
    - {name: http, port: 8080}
---
# Only one machine with a member is drained at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: shkv}
