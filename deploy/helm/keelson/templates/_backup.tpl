{{/* This file has what the servers and the Job of a restore need to reach the backup. */}}

{{/* keelson.place is the URL or the directory of a backup. It takes the root, and a prefix or folder. "" stands for this release's own. */}}
{{- define "keelson.place" }}
{{- $ := first . }}
{{- $name := include "keelson.name" $ }}
{{- $s3 := $.Values.backup.s3 }}
{{- if $s3.bucket -}}
s3://{{ $s3.bucket }}/{{ coalesce (last .) $s3.prefix (print $.Release.Namespace "/" $name) }}
{{- else -}}
/backup/{{ last . | default $name }}
{{- end }}
{{- end }}

{{- define "keelson.s3Flags" }}
{{- range $key, $value := omit .Values.backup.s3 "bucket" "prefix" "existingSecret" }}
{{- if $value }}
- {{ printf "--backup-s3-%s=%s" $key $value | toJson }}
{{- end }}
{{- end }}
{{- end }}

{{- define "keelson.identityFlag" }}
{{- if .Values.backup.identitySecret }}
- --backup-identity-file=/etc/keelson/backup/identity
{{- end }}
{{- end }}

{{- define "keelson.backupEnv" }}
{{- with .Values.backup.s3.existingSecret }}
{{- range $key := list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" }}
- {name: {{ $key }}, valueFrom: {secretKeyRef: {name: {{ quote $.Values.backup.s3.existingSecret }}, key: {{ $key }}}}}
{{- end }}
{{- end }}
{{- end }}

{{- define "keelson.backupMounts" }}
{{- if .Values.backup.existingClaim }}
- {name: backup, mountPath: /backup}
{{- end }}
{{- if .Values.backup.identitySecret }}
- {name: backup-identity, mountPath: /etc/keelson/backup, readOnly: true}
{{- end }}
{{- end }}

{{- define "keelson.backupVolumes" }}
{{- with .Values.backup.existingClaim }}
- {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
{{- end }}
{{- with .Values.backup.identitySecret }}
- {name: backup-identity, secret: {secretName: {{ quote . }}, items: [{key: identity, path: identity}]}}
{{- end }}
{{- end }}
