# An object of each kind that an API server does not create by itself, and a Lease. decoding.rs creates them in the namespace default.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: default}, automountServiceAccountToken: false}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {empty: ""}, binaryData: {bytes: AP8=, none: ""}}
- {apiVersion: v1, kind: Secret, metadata: {name: a}, stringData: {password: hunter2, empty: ""}}
- {apiVersion: v1, kind: LimitRange, metadata: {name: a}, spec: {limits: [{type: Container, max: {cpu: "64"}}]}}
# The API server renews its own leases, so they may differ between two reads. Nothing renews this one.
- {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: idle}, spec: {holderIdentity: a, renewTime: "2027-01-01T00:00:00.000001Z"}}
- {apiVersion: v1, kind: Node, metadata: {name: a}, spec: {podCIDR: 10.1.0.0/24, taints: [{key: a, effect: NoSchedule}]}}
- apiVersion: v1
  kind: Event
  metadata: {name: a}
  involvedObject: {kind: Pod, namespace: default, name: a}
  eventTime: "2026-01-02T03:04:05.000067Z"
  reportingComponent: example.com/a
  reportingInstance: a
  action: Test
  reason: Test
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: a}
  spec: {capacity: {storage: 1.5Gi}, accessModes: [ReadWriteOnce], csi: {driver: a.example.com, volumeHandle: a}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: a}
  spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: a}
  spec: &pod
    hostUsers: false
    terminationGracePeriodSeconds: 0
    securityContext: {runAsUser: 0, supplementalGroups: [0, 7]}
    volumes: [{name: a, configMap: {name: a, optional: false}}, {name: b, emptyDir: {}}]
    containers:
    - name: a
      image: a
      args: ["", "yes"]
      env: [{name: EMPTY}, {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
      resources: {limits: {cpu: 500m}}
      livenessProbe: {httpGet: {port: web}}
      readinessProbe: {tcpSocket: {port: 80}}
- {apiVersion: v1, kind: PodTemplate, metadata: {name: a}, template: &template {metadata: {labels: &labels {a: a}}, spec: *pod}}
- {apiVersion: v1, kind: ReplicationController, metadata: {name: a}, spec: {replicas: 0, template: *template}}
- {apiVersion: v1, kind: Service, metadata: {name: a}, spec: {type: NodePort, selector: *labels, ports: [{port: 80}]}}
- {apiVersion: apps/v1, kind: ControllerRevision, metadata: {name: a}, revision: 0, data: {spec: {size: 1.5}}}
- {apiVersion: apps/v1, kind: DaemonSet, metadata: {name: a}, spec: &set {selector: &selector {matchLabels: *labels}, template: *template}}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: a}, spec: *set}
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: a}, spec: *set}
- {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: a}, spec: {<<: *set, volumeClaimTemplates: [{metadata: {name: c}, spec: *claim}]}}
- {apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: &job {template: {spec: {<<: *pod, restartPolicy: Never}}}}
- {apiVersion: batch/v1, kind: CronJob, metadata: {name: a}, spec: {schedule: "* * * * *", jobTemplate: {spec: *job}}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: a}
  spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: a}, spec: {minAvailable: 50%, selector: {}}}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: a}, spec: {controller: example.com/a}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: a}
  spec: {rules: [{http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: {podSelector: {}, ingress: [{}]}}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: a}, handler: a, overhead: {podFixed: {cpu: 1m}}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: a}}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: a}, value: -7}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: a.example.com}, spec: {}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: a}, spec: {drivers: [{name: a.example.com, nodeID: a}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: a}, storageClassName: a, capacity: 1Ti}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: a}, provisioner: a.example.com}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  metadata: {name: a}
  spec: {attacher: a.example.com, nodeName: a, source: {persistentVolumeName: a}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: a}, driverName: a.example.com, parameters: {a: a}}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: a}, spec: {config: [{opaque: {driver: a.example.com, parameters: {a: [1]}}}]}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: a}, spec: &devices {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, metadata: {name: a}, spec: {spec: *devices}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  metadata: {name: a}
  spec: {driver: a.example.com, nodeName: a, pool: {name: a, generation: 0, resourceSliceCount: 1}, devices: [{name: a, attributes: {a: {int: 0}}}]}
- {apiVersion: resource.k8s.io/v1alpha3, kind: DeviceTaintRule, metadata: {name: a}, spec: {taint: {key: a, effect: NoSchedule}}}
- apiVersion: coordination.k8s.io/v1beta1
  kind: LeaseCandidate
  metadata: {name: a}
  spec: {leaseName: a, binaryVersion: 1.34.0, emulationVersion: 1.34.0, strategy: OldestEmulationVersion}
# The next three objects come from one Ed25519 key, which was made with openssl and then discarded.
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {name: a}
  spec:
    signerName: example.com/a
    usages: [client auth]
    request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHTE1EOENBUUF3RERFS01BZ0dBMVVFQXd3QllUQXFNQVVHQXl0bGNBTWhBTGdkLzltcVl1WFVHeUVzd3V2MApkR1JiU0g5NE5ERVlaWXJ1QUEwdC9DMEVvQUF3QlFZREsyVndBMEVBRlAyWEJpb2t5R09FVEhrT3lBNjQrWW1wCjY0ZW5CUkd6d1VNRWI2MjdDZmt0YzV1MWFvKzZtVEVtbjdhTk9VNmZrNTROeXMwSGtzbXJrUkpNdDhUcENnPT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
- apiVersion: certificates.k8s.io/v1beta1
  kind: ClusterTrustBundle
  metadata: {name: a}
  spec:
    trustBundle: |
      -----BEGIN CERTIFICATE-----
      MIHbMIGOoAMCAQICAQEwBQYDK2VwMAwxCjAIBgNVBAMMAWEwIBcNMjcwMTA4MTI0
      ODA4WhgPMjEyNjEyMTUxMjQ4MDhaMAwxCjAIBgNVBAMMAWEwKjAFBgMrZXADIQC4
      Hf/ZqmLl1BshLMLr9HRkW0h/eDQxGGWK7gANLfwtBKMTMBEwDwYDVR0TAQH/BAUw
      AwEB/zAFBgMrZXADQQBI09JNid2bqbWd94SNxgqv0CovBDfFKfKI8kBK4erekhsv
      zw1mtSSId0ZDDKenjIBOBajjGRAjfK+E17Yfeo0F
      -----END CERTIFICATE-----
- apiVersion: certificates.k8s.io/v1alpha1
  kind: PodCertificateRequest
  metadata: {name: a}
  spec:
    <<: {signerName: example.com/a, podName: a, podUID: a, nodeName: a, nodeUID: a, serviceAccountName: a, serviceAccountUID: a}
    pkixPublicKey: MCowBQYDK2VwAyEAuB3/2api5dQbISzC6/R0ZFtIf3g0MRhliu4ADS38LQQ=
    proofOfPossession: BMhV+WUwWH42dmy5w0WN9G34O/p4gJydw6gRodNuj9rPVADdw5tQGTP1s8aDM1gLWGX/zclIGHyLNeqsNGTaAA==
- apiVersion: storagemigration.k8s.io/v1alpha1
  kind: StorageVersionMigration
  metadata: {name: a}
  spec: {resource: {version: v1, resource: secrets}}
- {apiVersion: internal.apiserver.k8s.io/v1alpha1, kind: StorageVersion, metadata: {name: example.com.things}, spec: {}, status: {}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  metadata: {name: a}
  webhooks: &webhooks [{name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: "https://127.0.0.1:1"}}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: a}, webhooks: *webhooks}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: a}
  spec:
    matchConstraints: &constraints {resourceRules: [{apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [others]}]}
    validations: [{expression: "true"}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: a}, spec: {policyName: a, validationActions: [Deny]}}
- apiVersion: admissionregistration.k8s.io/v1beta1
  kind: MutatingAdmissionPolicy
  metadata: {name: a}
  spec: {matchConstraints: *constraints, reinvocationPolicy: Never, mutations: [{patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/a"}]'}}]}
- {apiVersion: admissionregistration.k8s.io/v1beta1, kind: MutatingAdmissionPolicyBinding, metadata: {name: a}, spec: {policyName: a}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: things.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {plural: things, kind: Thing}
    versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
      subresources: {status: {}}
      additionalPrinterColumns: [{name: Size, type: number, jsonPath: .size}]
- {apiVersion: v1, kind: ResourceQuota, metadata: {name: a}, spec: {hard: {count/others.example.com: "1"}}}
