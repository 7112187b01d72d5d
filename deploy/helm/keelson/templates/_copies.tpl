{{/*
This file keeps the copies of the chart in one release apart. A copy that is alone must keep its names and selectors, even under an alias.
Its running pods may lack the label keelson/store, and helm template cannot see that.
*/}}

{{/* keelson.several is empty unless the release has another copy. */}}
{{- define "keelson.several" -}}
{{- $_ := set .Release "keelsonCounted" true -}}
{{- if gt (len (.Release.keelsonNames | default dict)) 1 }}true{{ end -}}
{{- end }}

{{- define "keelson.storeLabel" }}keelson/store: {{ include "keelson.name" . | quote }}{{ end }}

{{/* keelson.allServers selects the servers of all copies. It suits a workload, whose selector cannot change, and which counts only pods that it owns. */}}
{{- define "keelson.allServers" -}}
{{ include "keelson.labels" . }}
app.kubernetes.io/component: server
{{- end }}

{{/* keelson.selector selects the servers of this copy. */}}
{{- define "keelson.selector" -}}
{{ include "keelson.allServers" . }}
{{- if include "keelson.several" . }}
{{ include "keelson.storeLabel" . }}
{{- end }}
{{- end }}

{{/* keelson.peerSelector is keelson.selector once all members have the label. A member without a host name would stall the rollout. */}}
{{- define "keelson.peerSelector" -}}
{{- $selector := "keelson.selector" -}}
{{- if include "keelson.several" . -}}
{{- range until 5 -}}
{{- with lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" (include "keelson.name" $) .) -}}
{{- if not (dig "metadata" "labels" "keelson/store" "" .) }}{{ $selector = "keelson.allServers" }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- include $selector . -}}
{{- end }}

{{- define "keelson.soleRecord" }}{{ .Release.Name }}-keelson-record{{ end }}

{{/* keelson.record names the ConfigMap of record.yaml. No value of this chart may change the name, so a copy is known by its place in the parent. */}}
{{- define "keelson.record" -}}
{{- $sole := include "keelson.soleRecord" . -}}
{{- $own := printf "%s-%s" $sole (splitList "/" .Template.BasePath | rest | join "/" | sha256sum | trunc 8) -}}
{{- if or (include "keelson.several" .) (lookup "v1" "ConfigMap" .Release.Namespace $own) }}{{ $own }}{{ else }}{{ $sole }}{{ end -}}
{{- end }}

{{/* keelson.lastRecord names the record that describes this copy's data. That is the sole record in the first upgrade with several copies. */}}
{{- define "keelson.lastRecord" -}}
{{- $record := include "keelson.record" . -}}
{{- if not (lookup "v1" "ConfigMap" .Release.Namespace $record) -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (include "keelson.soleRecord" .) -}}
{{- $was := (get .metadata.annotations "keelson/fixed" | fromJson).name -}}
{{- $renamed := and (not (has $was (values $.Release.keelsonNames))) (lookup "v1" "Service" $.Release.Namespace $was) -}}
{{- if or (eq $was (include "keelson.name" $)) $renamed }}{{ $record = .metadata.name }}{{ end -}}
{{- end -}}
{{- end -}}
{{- $record -}}
{{- end }}

{{/* keelson.checkHeir refuses a new copy that would get the name, and so the data, of another copy. */}}
{{- define "keelson.checkHeir" -}}
{{- if and .Release.IsUpgrade (not .Values.fullnameOverride) -}}
{{- $name := include "keelson.name" . -}}
{{- /* The copies of an older chart shared one record. Their Services lack the label. */ -}}
{{- $runs := lookup "v1" "Service" .Release.Namespace $name | dig "metadata" "labels" "keelson/store" "" -}}
{{- if and $runs (not (lookup "v1" "ConfigMap" .Release.Namespace (include "keelson.lastRecord" .))) -}}
{{- fail (printf "%s is a new copy of the chart, and would get the data of the store %s: set fullnameOverride=%[2]s for the copy that should have them, or give this one another" (dir .Template.BasePath) $name) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* keelson.checkName refuses two copies with one name. */}}
{{- define "keelson.checkName" -}}
{{- range $place, $name := omit .Release.keelsonNames .Template.BasePath -}}
{{- if eq $name (include "keelson.name" $) -}}
{{- fail (printf "%s and %s would both be the store %s: give each its own fullnameOverride. A store that has data must keep its name. Version 0.6 gave the default name to the last alias in alphabetical order, and RELEASE-ALIAS-keelson to the others" (dir $place) (dir $.Template.BasePath) $name) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* keelson.checkCopies refuses a new size in the first upgrade with several copies. The hook has no record yet, and the Service may lead it to another store. */}}
{{- define "keelson.checkCopies" -}}
{{- if and (include "keelson.several" .) (not (lookup "v1" "ConfigMap" .Release.Namespace (include "keelson.record" .))) -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "keelson.name" .) -}}
{{- if ne (int .spec.replicas) (int $.Values.replicas) -}}
{{- fail (printf "this upgrade separates %s from the release's other stores: keep replicas=%d, and change it in the next upgrade" .metadata.name (int .spec.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
