{{/* keelson.claim is the spec of a member's claim. A global class counts only for a new StatefulSet, whose claims cannot change later. */}}
{{- define "keelson.claim" -}}
{{- $global := (.Values.global).storageClass | default (.Values.global).defaultStorageClass -}}
{{- $live := include "keelson.liveClaim" . | fromJson -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ quote .Values.persistence.size }}}
{{- if .Values.persistence.storageClass }}
storageClassName: {{ quote .Values.persistence.storageClass }}
{{- else if and $global (not $live) }}
storageClassName: {{ ternary "" $global (eq $global "-") | quote }}
{{- else if and $global (hasKey $live "storageClassName") }}
storageClassName: {{ quote $live.storageClassName }}
{{- end }}
{{- end }}

{{/* keelson.liveClaim is that spec in this release's StatefulSet, as JSON. It is {} if there is none. */}}
{{- define "keelson.liveClaim" -}}
{{- $spec := dict -}}
{{- range lookup "apps/v1" "StatefulSet" .Release.Namespace (include "keelson.name" .) | dig "spec" "volumeClaimTemplates" list -}}
{{- /* During a migration the old chart's StatefulSet may have the same name. */ -}}
{{- if eq .metadata.name "store" }}{{ $spec = .spec }}{{ end -}}
{{- end -}}
{{- toJson $spec -}}
{{- end }}
