{{/* This file has the witness of two members. The value witness, or a part of it, is missing after --reuse-values from an older chart. */}}

{{/* keelson.witness is the place for --witness. It is empty if there is none. */}}
{{- define "keelson.witness" -}}
{{- with .Values.witness -}}
{{- if (.s3).bucket -}}
s3://{{ .s3.bucket }}/{{ .s3.prefix | default (print $.Release.Namespace "/" (include "keelson.name" $)) }}
{{- else if .existingClaim -}}
{{- /* The place is the volume's root: a member that has had a witness does not create the directory of a new one. */ -}}
{{- if include "keelson.witnessClaim" $ }}/witness{{ else }}/backup{{ end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* keelson.witnessClaim is witness.existingClaim, unless the backup mounts it. A pod that has one claim as two volumes may never start. */}}
{{- define "keelson.witnessClaim" -}}
{{- with (.Values.witness).existingClaim }}{{ if ne . $.Values.backup.existingClaim }}{{ . }}{{ end }}{{ end -}}
{{- end }}

{{/* keelson.checkWitness is the part of keelson.checkValues for the value witness. */}}
{{- define "keelson.checkWitness" -}}
{{- $v := .Values -}}
{{- $bucket := (($v.witness).s3).bucket -}}
{{- $prefix := (($v.witness).s3).prefix -}}
{{- $claim := ($v.witness).existingClaim -}}
{{- $all := dict "witness.s3.bucket" $bucket "witness.s3.prefix" $prefix "witness.existingClaim" $claim -}}
{{- if $v.postgres.existingSecret -}}
{{- include "keelson.refuse" (list "has no effect on Postgres, where servers need no quorum: remove it" $all) -}}
{{- else if ne (int $v.replicas) 2 -}}
{{- include "keelson.refuse" (list "has no effect unless replicas is 2: remove it, or set it to \"\"" $all) -}}
{{- else if not (or $bucket $claim) -}}
{{- fail "replicas=2 needs witness.s3.bucket or witness.existingClaim: without a witness, the failure of either member stops both" -}}
{{- end -}}
{{- include "keelson.refuse" (list "cannot be used with witness.s3.bucket: choose a claim or a bucket" (dict "witness.existingClaim" (and $claim $bucket))) -}}
{{- include "keelson.refuse" (list "needs witness.s3.bucket" (dict "witness.s3.prefix" (and $prefix (not $bucket)))) -}}
{{- end }}
