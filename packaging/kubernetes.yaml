# Three members and a backup job, for Kubernetes 1.30 or later. docs/operate/kubernetes.md has the addresses for
# clients, and describes updates and restores. Push the image to your registry, and set its name twice below. Then:
#
#   shkv secret | kubectl create secret generic shkv --from-file=secret=/dev/stdin
#   kubectl apply -f packaging/kubernetes.yaml
#
# For clients of Redis Cluster, apply this variant instead, from the first start:
#
#   sed 's/# redis-cluster: //' packaging/kubernetes.yaml | kubectl apply -f -
#
# Replicas are spread over zones from Kubernetes 1.35 on, and otherwise over machines.
#
# Before each update, run `kubectl exec shkv-0 -- /shkv status --wait`: Kubernetes restarts the first pod even while
# another member is down.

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
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # A member on a shared machine is better than one that cannot start. `shkv status` warns of it, by --domain.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: shkv}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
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
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: ZONE # Kubernetes 1.35 and later copy this label from the machine; it is empty otherwise
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            - name: SHKV_SECRET
              valueFrom:
                secretKeyRef: {name: shkv, key: secret, optional: true}
            # With this line, members start without the Secret, and every pod that reaches them can use the cluster.
            # - {name: SHKV_OPEN, value: "true"}
            # With this line, members read a changed secret without a restart.
            # - {name: SHKV_SECRET_FILE, value: /run/secrets/shkv/secret}
          # The same for all members, including later ones: --join has the addresses of the first three.
          # --http-host adds names to the certificate.
          args:
            - serve
            - --bootstrap-all
            - --join=shkv-0.shkv:7400,shkv-1.shkv:7400,shkv-2.shkv:7400
            - --name=$(POD_NAME)
            - --advertise=$(POD_NAME).shkv.$(NAMESPACE).svc:7401
            - --domain=$(ZONE)
            - --fallback-domain=$(NODE_NAME)
            - --data=/data
            - --listen=0.0.0.0:7400
            - --node-listen=0.0.0.0:7401
            - --http=0.0.0.0:8080
            - --redis=0.0.0.0:6379
            - --sentinel=0.0.0.0:26379
            - --etcd=0.0.0.0:2379
            # redis-cluster: - --redis-cluster=0.0.0.0:7000
            - --http-host=shkv-client,shkv-client.$(NAMESPACE)
            - --http-host=shkv-client.$(NAMESPACE).svc,shkv-client.$(NAMESPACE).svc.cluster.local
            - --http-host=$(POD_NAME).shkv,$(POD_NAME).shkv.$(NAMESPACE),$(POD_NAME).shkv.$(NAMESPACE).svc.cluster.local
            # - --redis-password-file=/run/secrets/shkv/redis-password
          ports:
            - {name: balancer, containerPort: 7400}
            - {name: node, containerPort: 7401}
            - {name: http, containerPort: 8080}
            - {name: redis, containerPort: 6379}
            - {name: sentinel, containerPort: 26379}
            - {name: etcd, containerPort: 2379}
            # redis-cluster: - {name: redis-cluster, containerPort: 7000}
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
            - {name: secret, mountPath: /run/secrets/shkv, readOnly: true}
      volumes:
        - {name: secret, secret: {secretName: shkv, defaultMode: 0440, optional: true}}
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
  publishNotReadyAddresses: true # members must find each other before they are ready
  selector: {app: shkv}
  ports:
    - {name: balancer, port: 7400}
    - {name: node, port: 7401}
    - {name: redis, port: 6379}
    - {name: sentinel, port: 26379}
    - {name: etcd, port: 2379}
    # redis-cluster: - {name: redis-cluster, port: 7000}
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
    - {name: redis, port: 6379}
    - {name: sentinel, port: 26379}
    - {name: etcd, port: 2379}
    # redis-cluster: - {name: redis-cluster, port: 7000}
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
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: shkv-backup
  labels: {app: shkv-backup}
spec:
  schedule: "17 */6 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 21000 # a job that hangs must not block the next one
      template:
        metadata:
          labels: {app: shkv-backup} # the services and the disruption budget must not select it
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: shkv
              env:
                - {name: SHKV_ADDR, value: "shkv-client:7400"}
                - name: SHKV_SECRET
                  valueFrom:
                    secretKeyRef: {name: shkv, key: secret, optional: true}
              envFrom: # the AWS variables, if the destination is s3://BUCKET/PATH
                - secretRef: {name: shkv-backup, optional: true}
              args:
                - backup
                - /backup/shkv
                - --every=6h # the schedule, so that status reports an overdue backup
                - --keep=8
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: backup, mountPath: /backup}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: shkv-backup}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shkv-backup
  labels: {app: shkv-backup}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 100Gi}
