//go:build chart

package chart

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"testing"
)

// This file renders upgrades against a mock of the API server, for the checks that look at a running release.

const (
	passed   = "all checks have passed"
	corePath = "/api/v1/namespaces/ns/"
)

// checkUpgrades upgrades the release "my" of a parent chart. live has the objects by their paths. cases maps values to a pattern for
// the refusal, or to passed.
func checkUpgrades(t *testing.T, path string, live, cases map[string]string) {
	t.Helper()
	answers := map[string]string{
		"/version":      `{"major": "1", "minor": "30", "gitVersion": "v1.30.0"}`,
		"/api":          `{"versions": ["v1"]}`,
		"/apis":         `{"groups": [{"name": "apps", "versions": [{"groupVersion": "apps/v1", "version": "v1"}]}]}`,
		"/apis/apps/v1": `{"resources": [{"kind": "StatefulSet", "name": "statefulsets", "namespaced": true}]}`,
		"/api/v1": `{"resources": [{"kind": "ConfigMap", "name": "configmaps", "namespaced": true},
			{"kind": "Service", "name": "services", "namespaced": true},
			{"kind": "PersistentVolumeClaim", "name": "persistentvolumeclaims", "namespaced": true}]}`,
	}
	maps.Copy(answers, live)
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if answers[r.URL.Path] == "" {
			w.WriteHeader(http.StatusNotFound)
		}
		fmt.Fprint(w, answers[r.URL.Path])
	}))
	defer api.Close()
	// The parent renders last. It fails, so that Helm asks the server for nothing but the lookups.
	shell(t, `mkdir "$1/templates" && echo "$2" >"$1/templates/end.yaml"`, path, fmt.Sprintf("{{ fail %q }}", passed))
	for values, want := range cases {
		_, err := run(t.Context(), values, "env", "KUBECACHEDIR="+t.TempDir(), "helm", "template", "my", path, "--namespace=ns", "--values=-",
			"--is-upgrade", "--dry-run=server", "--kubeconfig="+os.DevNull, "--kube-apiserver="+api.URL)
		if err == nil || !regexp.MustCompile(want).MatchString(err.Error()) {
			t.Errorf("%s: got the error %v, want %q", values, err, want)
		}
	}
}

// addRecord adds the record of a store to the live objects. The alias is "" for a copy that was alone.
func addRecord(live map[string]string, alias, store string) {
	record := "my-keelson-record"
	if alias != "" {
		record += fmt.Sprintf("-%.4x", sha256.Sum256([]byte("charts/"+alias+"/templates")))
	}
	live[corePath+"configmaps/"+record] = fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": %q,
		"annotations": {"keelson/fixed": "{\"name\": \"%s\"}", "keelson/size": "3",
		"keelson/clients": "{\"enabled\": true}", "keelson/client-certificates": "true"}}}`, record, store)
}

// TestRenderChangeOfAccess upgrades releases whose clients connect in different ways. No default may change that way.
func TestRenderChangeOfAccess(t *testing.T) {
	const (
		ask    = "set clientTLS.(enabled|requireCertificate) explicitly"
		closed = "clientTLS: {enabled: true, requireCertificate: true}"
		auth   = "auth: {existingSecret: root}"
	)
	for annotations, cases := range map[string]map[string]string{
		`"keelson/clients": "{\"enabled\": false}"`: { // 0.6 without TLS
			"{}": ask, "a: {allowOpenAccess: true}": passed, "a: {" + closed + "}": passed, "a: {" + auth + "}": passed,
		},
		`"keelson/clients": "{\"enabled\": true}"`: { // 0.6 with TLS
			"a: {clientTLS: {enabled: true}}": ask, "a: {allowOpenAccess: true, clientTLS: {enabled: true}}": passed, "a: {" + closed + "}": passed,
		},
		`"keelson/clients": "{\"enabled\": true}", "keelson/client-certificates": "true"`: {
			"{}": passed, "a: {" + auth + "}": ask, "a: {" + auth + ", " + closed + "}": passed,
		},
	} {
		checkUpgrades(t, parent(t, chart, "a"), map[string]string{corePath + "configmaps/my-keelson-record": `{"apiVersion": "v1", "kind": "ConfigMap",
			"metadata": {"name": "my-keelson-record", "annotations": {"keelson/fixed": "{\"name\": \"my-keelson\"}", "keelson/size": "3", ` + annotations + `}}}`}, cases)
	}
}

// TestRenderOwnerOfData upgrades a release of one store to two copies. Only the operator knows which of them had the store.
func TestRenderOwnerOfData(t *testing.T) {
	live := map[string]string{}
	addRecord(live, "", "my-keelson")
	checkUpgrades(t, parent(t, chart, "a", "b"), live, map[string]string{
		"{}":                          "its own fullnameOverride",
		"b: {fullnameOverride: blue}": passed,
	})
}

// TestRenderOtherAliases changes the aliases of a release with two stores. No data may pass to another copy unasked.
func TestRenderOtherAliases(t *testing.T) {
	live := map[string]string{
		corePath + "services/my-keelson": `{"apiVersion": "v1", "kind": "Service", "metadata": {"labels": {"keelson/store": "my-keelson"}}}`,
	}
	addRecord(live, "a", "my-a-keelson")
	addRecord(live, "b", "my-keelson")
	const heir = "charts/c is a new copy.*data of the store my-keelson"
	checkUpgrades(t, parent(t, chart, "a", "b"), live, map[string]string{
		"a: {fullnameOverride: my-a-keelson}": passed,
		"b: {fullnameOverride: blue}":         "Set fullnameOverride=my-(a-)?keelson",
	})
	checkUpgrades(t, parent(t, chart, "a"), live, map[string]string{"{}": "Set fullnameOverride=my-a-keelson"})
	checkUpgrades(t, parent(t, chart, "c"), live, map[string]string{"{}": heir})
	checkUpgrades(t, parent(t, chart, "a", "c"), live, map[string]string{
		"a: {fullnameOverride: my-a-keelson}":                                      heir,
		"{a: {fullnameOverride: my-a-keelson}, c: {fullnameOverride: my-keelson}}": passed,
	})
}

func TestRenderNewVolumes(t *testing.T) {
	checkUpgrades(t, parent(t, chart, "a"), map[string]string{
		"/apis/apps/v1/namespaces/ns/statefulsets/my-keelson": `{"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {"volumeClaimTemplates":
			[{"metadata": {"name": "store"}, "spec": {"resources": {"requests": {"storage": "8Gi"}}}}]}}`,
		corePath + "persistentvolumeclaims/store-my-keelson-0": `{"apiVersion": "v1", "kind": "PersistentVolumeClaim",
			"metadata": {"name": "store-my-keelson-0"}}`,
	}, map[string]string{
		"a: {replicas: 1, persistence: {size: 16Gi}}":                       "from 8Gi to 16Gi.*\n.*patch pvc store-my-keelson-0 .*\n.*--cascade=orphan",
		"a: {persistence: {size: 4Gi}}":                                     "from 8Gi to 4Gi.*\n.*--cascade=orphan",
		"a: {persistence: {storageClass: other}}":                           "storageClass from .* to other.*\n.*--cascade=orphan",
		"{global: {storageClass: other}, a: {persistence: {size: 8192Mi}}}": passed,
	})
}
