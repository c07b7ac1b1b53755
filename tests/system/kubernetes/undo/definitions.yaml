# CRDs for live_objects.rs. The API server stores a field once if all versions share it, as those of Gadget do.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.test.example}
spec:
  group: test.example
  scope: Namespaced
  names: {plural: gadgets, kind: Gadget, shortNames: [gd], categories: [toys]}
  versions:
    - &gadget
      name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              x-kubernetes-validations: [{rule: self.size < 100}]
              properties:
                size: {type: integer, minimum: 0, default: 1}
                colour: {type: string, enum: [red, "no"]}
                parts: {type: array, items: {type: string}}
                notes: {type: object, additionalProperties: {type: string}}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
      additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
      selectableFields: [{jsonPath: .spec.colour}]
      subresources: {status: {}, scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}}
    - {<<: *gadget, name: v2, storage: false}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gizmos.test.example}
spec:
  group: test.example
  scope: Cluster
  names: {plural: gizmos, kind: Gizmo}
  # There are no Gizmos to convert, so nothing calls this.
  conversion:
    strategy: Webhook
    webhook: {conversionReviewVersions: [v1], clientConfig: {service: {namespace: default, name: converter}}}
  versions:
    - name: v1
      served: false
      storage: false
      deprecated: true
      schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
      additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .size}]
    - name: v2
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, properties: {length: {type: integer}}}}
      additionalPrinterColumns: [{name: Length, type: integer, jsonPath: .length, priority: 1}]
      subresources: {status: {}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.test.example}
spec:
  group: test.example
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
