{{- /* helm test lists the members through the Service. That needs DNS, the certificates, the password and a ready server. */}}
{{- if not (include "keelson.seed" .) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "keelson.name" . }}-test
  namespace: {{ quote .Release.Namespace }}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- merge (dict "annotations" $hook) (include "keelson.podMetadata" (list . "test") | fromYaml) | toYaml | nindent 2 }}
spec:
  {{- include "keelson.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - {{ include "keelson.container" . | indent 6 | trim }}
      command: [keelson, member, list, --dial-timeout=30s]
      env:
        {{- include "keelson.clientEnv" . | nindent 8 }}
      {{- include "keelson.clientResources" . | nindent 6 }}
      volumeMounts:
        {{- include "keelson.clientMounts" . | nindent 8 }}
  volumes:
    {{- include "keelson.clientVolumes" (list . false) | nindent 4 }}
{{- end }}
