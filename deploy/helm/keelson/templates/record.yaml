{{- /*
The record has the settings that were last applied. Like the volumes, it outlives helm uninstall. The chart compares new values with it,
and the hook in resize.yaml reads it.
*/}}
{{- include "keelson.checkValues" . }}
{{- include "keelson.checkName" . }}
{{- $name := include "keelson.name" . }}
{{- $size := ternary (toString (int .Values.replicas)) "" (not (or .Values.postgres.existingSecret (include "keelson.seed" .))) }}
{{- $fixed := dict "name" $name "storage" "Postgres" "postgres.schema" .Values.postgres.schema }}
{{- if not .Values.postgres.existingSecret }}
{{- $fixed = dict "name" $name "storage" "volumes" "clusterDomain" .Values.clusterDomain "peerTLS.enabled" (toString .Values.peerTLS.enabled) }}
{{- end }}
{{- $clients := toJson (set (pick .Values.clientTLS "existingSecret" "issuerRef") "enabled" (not (empty (include "keelson.clientTLS" .)))) }}
{{- include "keelson.checkChange" (dict "root" . "fixed" $fixed "size" $size "clients" $clients) }}
{{- include "keelson.checkHeir" . }}
{{- include "keelson.checkCopies" . }}
{{- include "keelson.checkClaim" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "keelson.metadata" (list . (include "keelson.record" .)) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    keelson/fixed: {{ toJson $fixed | quote }}
    keelson/size: {{ quote $size }}
    keelson/seed: {{ include "keelson.seed" . | quote }}
    keelson/clients: {{ quote $clients }}
    keelson/client-certificates: {{ include "keelson.clientCertificates" . | quote }}
data:
  {{- range list "1" "2" "3" "5" }}
  RESIZE_TO_{{ . }}: {{ ternary "--help" (printf "--timeout=%ds" (int $.Values.resizeTimeoutSeconds)) (has $size (list "" .)) }}
  {{- end }}
