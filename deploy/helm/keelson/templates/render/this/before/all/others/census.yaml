{{- /*
A parent may have this chart several times. Each copy enters its place and its name here.
All charts of a release share the map .Release, and Helm renders the deepest files first. That is the reason for this file's path.
*/}}
{{- if .Release.keelsonCounted }}
{{- fail (printf "%s cannot be kept apart from a copy of the chart that is nested much deeper: install one of them as a release of its own" (dir .Template.BasePath)) }}
{{- end }}
{{- $_ := set .Release "keelsonNames" (set (.Release.keelsonNames | default dict) .Template.BasePath (include "keelson.name" .)) }}
