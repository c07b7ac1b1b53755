# The contents of the namespace that namespace.rs deletes. STORAGE stands for a temporary directory.
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  hostPath: {path: STORAGE}
  persistentVolumeReclaimPolicy: Retain
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: till}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects: [{kind: ServiceAccount, name: till}]
---
apiVersion: v1
kind: Secret
metadata: {name: till}
stringData: {code: "1234"}
---
apiVersion: v1
kind: Secret
metadata: {name: token, annotations: {kubernetes.io/service-account.name: till}}
type: kubernetes.io/service-account-token
---
apiVersion: v1
kind: ConfigMap
metadata: {name: prices}
data: {tea: "0123", "on": "yes", note: "one \n---\ntwo\n\n", empty: ""}
binaryData: {logo: AP8=}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}}
---
# Without a selector, nothing regenerates the Endpoints.
apiVersion: v1
kind: Service
metadata: {name: bank}
spec: {ports: [{port: 443}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: bank}
subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 443}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      serviceAccountName: till
      containers: [{name: web, image: web, resources: {limits: {cpu: 500m}}, envFrom: [{secretRef: {name: till}}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: idle}
spec:
  replicas: 0
  selector: {matchLabels: {app: idle}}
  template:
    metadata: {labels: {app: idle}}
    spec: {containers: [{name: idle, image: idle}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: db, image: db}]}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: finished}
spec:
  template:
    spec: {restartPolicy: Never, containers: [{name: job, image: job}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: running}
spec:
  template:
    spec: {restartPolicy: Never, containers: [{name: job, image: job}]}
---
apiVersion: v1
kind: Pod
metadata: {name: shell}
spec: {serviceAccountName: till, containers: [{name: shell, image: shell}]}
---
apiVersion: test.example/v1
kind: Thing
metadata: {name: teapot}
spec: {size: 7, ratio: 0.5}
status: {isFull: true}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: pods}
spec: {hard: {pods: "20"}}
