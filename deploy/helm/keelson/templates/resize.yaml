{{- /*
Two hooks keep the cluster's wanted size equal to the value replicas.

The hook "resize" runs before an upgrade or a rollback. Extra members must leave before their pods stop. New members must be wanted before
helm --wait waits for them. If the size stays, the hook must do nothing, or it would block the upgrade that repairs a broken cluster.

A template cannot decide that: a rollback runs hooks that were rendered long ago, and helm template sees no cluster. So the hook takes its
last argument from the record when it starts. That is --help, which does nothing, if the record has this size or there is no record.

The hook "check" runs afterwards, and always sets the size. It mends what a failed upgrade has left, and fails if no cluster answers.
*/}}
{{- if not (or .Values.postgres.existingSecret (include "keelson.seed" .)) }}
{{- $name := include "keelson.name" . }}
{{- $size := int .Values.replicas }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "keelson.metadata" (list . (print $name "-resize")) | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  {{- /* An older chart's record has no key for two members. If it has a size, that is another one. */}}
  {{- $record := lookup "v1" "ConfigMap" .Release.Namespace (include "keelson.record" .) }}
  {{- if and (dig "metadata" "annotations" "keelson/size" "" $record) (not (dig "data" (print "RESIZE_TO_" $size) "" $record)) }}
  RESIZE_TO_{{ $size }}: --timeout={{ int .Values.resizeTimeoutSeconds }}s
  {{- else }}
  RESIZE_TO_{{ $size }}: --help
  {{- end }}
{{- range $hook, $events := dict "resize" "pre-upgrade,pre-rollback" "check" "post-install,post-upgrade,post-rollback" }}
{{- $before := eq $hook "resize" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "keelson.metadata" (list $ (print $name "-" $hook)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- /* A hook that helm has given up on must not change the size later. */}}
  backoffLimit: 0
  activeDeadlineSeconds: {{ add $.Values.resizeTimeoutSeconds 45 }}
  template:
    metadata:
      {{- include "keelson.podMetadata" (list $ $hook) | nindent 6 }}
    spec:
      {{- include "keelson.pod" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - {{ include "keelson.container" $ | indent 10 | trim }}
          command: [keelson, member, resize, {{ quote $size }}]
          args:
            {{- if $before }}
            - $(RESIZE_TO_{{ $size }})
            {{- end }}
            - --timeout={{ int $.Values.resizeTimeoutSeconds }}s
          {{- if $before }}
          envFrom:
            - configMapRef: {name: {{ $name }}-resize}
            - configMapRef: {name: {{ include "keelson.record" $ }}, optional: true}
          {{- end }}
          env:
            {{- include "keelson.clientEnv" $ | nindent 12 }}
          {{- include "keelson.clientResources" $ | nindent 10 }}
          volumeMounts:
            {{- include "keelson.clientMounts" $ | nindent 12 }}
      volumes:
        {{- include "keelson.clientVolumes" (list $ $before) | nindent 8 }}
{{- end }}
{{- end }}
