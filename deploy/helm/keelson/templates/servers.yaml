{{- if not (include "keelson.seed" .) }}
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "Deployment" (empty .Values.postgres.existingSecret) }}
metadata:
  {{- include "keelson.metadata" (list . (include "keelson.name" .)) | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  selector:
    matchLabels:
      {{- include "keelson.allServers" . | nindent 6 }}
  template:
    {{- include "keelson.server" . | nindent 4 }}
  {{- if not .Values.postgres.existingSecret }}
  serviceName: {{ include "keelson.name" . }}-headless
  {{- /* No member is ready before a majority runs. */}}
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    {{- /* Bitnami's claims are called "data". Another name leaves them alone when this chart takes over the Service's name. */}}
    - metadata:
        name: store
      spec:
        {{- include "keelson.claim" . | nindent 8 }}
  {{- end }}
{{- if .Values.disruptionBudget }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "keelson.metadata" (list . (include "keelson.name" .)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "keelson.selector" . | nindent 6 }}
{{- end }}
{{- end }}
