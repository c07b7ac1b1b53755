# For clients. It leads only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "decklog.name" . }}
  labels: {{- include "decklog.labels" . | nindent 4 }}
spec:
  selector: {{- include "decklog.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each member its name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "decklog.name" . }}-headless
  labels: {{- include "decklog.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "decklog.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
