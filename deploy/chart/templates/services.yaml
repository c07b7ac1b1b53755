# For clients. It leads only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "decklog.name" . | quote }}
  {{- include "decklog.metadata" . | nindent 2 }}
  {{- with (.Values.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- range $key, $value := omit (.Values.service | default dict) "annotations" }}
  {{- if $value }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  selector: {{- include "decklog.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each member its name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "decklog.name" . }}-headless
  {{- include "decklog.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "decklog.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
# Its name has an address only while a member is ready. The hook has no other view of Kubernetes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "decklog.name" . }}-ready
  {{- include "decklog.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "decklog.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
