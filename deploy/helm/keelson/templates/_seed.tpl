{{/*
keelson.seed is "migrate" or "restore" if the release only fills the first member's volume, and empty otherwise.
The value restore is missing after --reuse-values from an older chart.
*/}}
{{- define "keelson.seed" -}}
{{- if .Values.migrate.from }}migrate{{ else if or (.Values.restore).snapshot (.Values.restore).to }}restore{{ end -}}
{{- end }}

{{- define "keelson.migrateArgs" -}}
- migrate
- {{ print "--from=" .Values.migrate.from | toJson }}
- --to=dir:/var/lib/keelson/data
- --tmp-dir=/var/lib/keelson
{{- if .Values.migrate.acceptLoss }}
- --yes
{{- end }}
{{- if .Values.auth.existingSecret }}
- --user=root
- --from-password-file=/etc/keelson/auth/password
{{- end }}
{{- if .Values.migrate.tlsSecret }}
- --cacert=/etc/keelson/source/ca.crt
- --cert=/etc/keelson/source/tls.crt
- --key=/etc/keelson/source/tls.key
{{- end }}
{{- end }}

{{- define "keelson.restoreArgs" -}}
{{- with .Values.restore -}}
{{- if .snapshot -}}
- restore
- {{ print "--from=" (include "keelson.snapshotDir" $) .snapshot | toJson }}
{{- else -}}
- restore
{{- /* A number from a file of values would be printed as 1e+09. */}}
- {{ print "--to=" (ternary .to (int64 .to) (kindIs "string" .to)) | toJson }}
- {{ print "--from=" (include "keelson.place" (list $ .from)) | toJson }}
{{- end }}
{{- /* The access to S3 may be meant for the witness alone. */}}
{{- if or $.Values.backup.s3.bucket (hasPrefix "s3://" (.snapshot | default "")) }}{{ include "keelson.s3Flags" $ }}{{ end }}
{{- include "keelson.identityFlag" $ }}
{{- /* The restored data may have authentication off. The servers then turn it on before they serve. */}}
{{- if $.Values.auth.existingSecret }}
- --yes
{{- end }}
{{- range .extraArgs }}
- {{ toJson . }}
{{- end }}
- --data-dir=/var/lib/keelson/data
{{- end }}
{{- end }}

{{/* keelson.snapshotDir is where restore.existingClaim is mounted. A pod that has one claim as two volumes may never start. */}}
{{- define "keelson.snapshotDir" -}}
{{- with (.Values.restore).existingClaim }}{{ ternary "/backup/" "/snapshot/" (eq . $.Values.backup.existingClaim) }}{{ end -}}
{{- end }}

{{/* keelson.checkRestore is the part of keelson.checkValues for the value restore. */}}
{{- define "keelson.checkRestore" -}}
{{- $v := .Values -}}
{{- with $v.restore -}}
{{- $file := and .snapshot (not (hasPrefix "s3://" .snapshot)) -}}
{{- $any := or .snapshot .to -}}
{{- include "keelson.refuse" (list "fills a volume: for Postgres, run keelson restore with --datastore yourself" (dict
  "restore" (and $any $v.postgres.existingSecret))) -}}
{{- include "keelson.refuse" (list "is a second source: choose one of restore.snapshot, restore.to and migrate.from" (dict
  "restore.to" (and .to .snapshot) "migrate.from" (and $any $v.migrate.from))) -}}
{{- include "keelson.refuse" (list "needs backup.s3.bucket or backup.existingClaim" (dict "restore.to" (and .to (not (or $v.backup.s3.bucket $v.backup.existingClaim))))) -}}
{{- include "keelson.refuse" (list "needs restore.to" (dict "restore.from" (and .from (not .to)))) -}}
{{- include "keelson.refuse" (list "needs restore.snapshot or restore.to" (dict "restore.extraArgs" (and .extraArgs (not $any)))) -}}
{{- include "keelson.refuse" (list "needs restore.existingClaim, or must begin with s3://" (dict "restore.snapshot" (and $file (not .existingClaim)))) -}}
{{- include "keelson.refuse" (list "needs a path in restore.snapshot" (dict "restore.existingClaim" (and .existingClaim (not $file)))) -}}
{{- end -}}
{{- end }}
