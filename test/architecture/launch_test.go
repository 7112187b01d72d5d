package architecture

import (
	"io/fs"
	"maps"
	"os"
	"path"
	"regexp"
	"testing"
)

// ownProcesses lists the packages and files under test/ that start a background process without test/kit/launch, and what they start.
var ownProcesses = map[string]string{
	"kit/child":  "any process",
	"kit/launch": "any server",
	"kit/pg":     "Postgres and its poolers",
	"kit/s3":     "an S3 server",

	"bench/load/cost.go":                "commands whose memory is measured",
	"bench/server/process.go":           "a server whose start is measured",
	"browser/chromium_test.go":          "Chromium",
	"chart/release_test.go":             "kubectl proxy",
	"conditions/urls_test.go":           "a process that holds a network namespace",
	"conformance/ctl/session.go":        "etcdctl",
	"conformance/kine/process_test.go":  "kine and its replacements, whose command line is under test",
	"conformance/migrate/kill_test.go":  "keelson migrate",
	"conformance/migrate/kine_test.go":  "MariaDB",
	"conformance/snapshot/kill_test.go": "commands that are killed midway",
	"conformance/snapshot/many_test.go": "commands whose memory is measured",
	"crash/continuous/reader_test.go":   "keelson at",
	"crash/lab/main.go":                 "the test itself, in namespaces",
	"deploy/archive_test.go":            "containerd",
	"kube/cluster/cluster.go":           "Kubernetes",
	"kube/cluster/harness_test.go":      "keelson at, and the commands that it prints",
	"kube/process/process_test.go":      "a busy loop",
	"kube/storage/datastore.go":         "Postgres",
	"machines/machine_test.go":          "systemd",
	"otlp/otlp_test.go":                 "kube-apiserver",
}

func TestOneFixtureStartsServers(t *testing.T) {
	starts := regexp.MustCompile(`\b(child\.(Run|Start)|cmd\.Start)\b`)
	unused := maps.Clone(ownProcesses)
	tests := os.DirFS("..")
	err := fs.WalkDir(tests, ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(name) != ".go" {
			return err
		}
		text, err := fs.ReadFile(tests, name)
		if err != nil || !starts.Match(text) {
			return err
		}
		if ownProcesses[name] == "" && ownProcesses[path.Dir(name)] == "" {
			t.Errorf("test/%s starts a process: start a server with test/kit/launch, or list another program in ownProcesses", name)
		}
		delete(unused, name)
		delete(unused, path.Dir(name))
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for name := range unused {
		t.Errorf("test/%s starts no process: remove it from ownProcesses", name)
	}
}
