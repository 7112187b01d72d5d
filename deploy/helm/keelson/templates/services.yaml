{{- if not (include "keelson.seed" .) }}
apiVersion: v1
kind: Service
metadata:
  {{- include "keelson.metadata" (list . (include "keelson.name" .)) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "keelson.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "keelson.metadata" (list . (print (include "keelson.name" .) "-headless")) | nindent 2 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  {{- /* Members must find each other before they are ready. */}}
  publishNotReadyAddresses: true
  selector:
    {{- include "keelson.peerSelector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    {{- if not .Values.postgres.existingSecret }}
    - {name: peer, port: 2380, targetPort: peer}
    {{- end }}
    - {name: metrics, port: 2381, targetPort: metrics}
{{- end }}
