{{/* keelson.claim is the spec of a member's claim. A global class counts only for a new StatefulSet, whose claims cannot change later. */}}
{{- define "keelson.claim" -}}
{{- $global := include "keelson.global" (list . "storageClass") | default (include "keelson.global" (list . "defaultStorageClass")) -}}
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

{{/* keelson.checkClaim refuses a new size or class. Kubernetes would refuse it too, but only after the hook has resized the cluster. */}}
{{- define "keelson.checkClaim" -}}
{{- with include "keelson.liveClaim" . | fromJson -}}
{{- $name := include "keelson.name" $ -}}
{{- $kubectl := print "\n  kubectl -n " $.Release.Namespace -}}
{{- $size := $.Values.persistence.size -}}
{{- $growth := sub (include "keelson.bytes" $size) (include "keelson.bytes" .resources.requests.storage) -}}
{{- $class := dig "storageClassName" "(default)" (include "keelson.claim" $ | fromYaml) -}}
{{- $oldClass := dig "storageClassName" "(default)" . -}}
{{- $change := printf "persistence.size from %s to %s" .resources.requests.storage $size -}}
{{- $steps := print $kubectl " delete statefulset " $name " --cascade=orphan" -}}
{{- $then := "Only new claims get the new value" -}}
{{- if ne $class $oldClass -}}
{{- $change = printf "persistence.storageClass from %s to %s" $oldClass $class -}}
{{- else if gt $growth 0 -}}
{{- $claims := list -}}
{{- range until 5 -}}
{{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "store-%s-%d" $name .) }}{{ $claims = append $claims .metadata.name }}{{ end -}}
{{- end -}}
{{- $steps = printf `%s patch pvc %s -p '{"spec":{"resources":{"requests":{"storage":%q}}}}'%s` $kubectl (join " " $claims) $size $steps -}}
{{- $then = "If the class cannot expand volumes, the patch fails, and only new claims get the new size" -}}
{{- end -}}
{{- if or $growth (ne $class $oldClass) -}}
{{- fail (printf "a StatefulSet cannot change %s, so nothing was changed. Run this, and repeat the upgrade. The pods keep running.%s\n%s: see \"Change the volumes\" in docs/set-up/helm.md" $change $steps $then) -}}
{{- end -}}
{{- end -}}
{{- end }}
