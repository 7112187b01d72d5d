package cli

import (
	"path/filepath"
	"strings"
	"testing"
)

const (
	activeObject      = `{"kind":"Any","metadata":{}}`
	terminatingObject = `{"kind":"Any","metadata":{"deletionTimestamp":"2027-01-01T00:00:00Z"}}`
	shopNamespace     = "/registry/namespaces/shop"
)

// terminateShop writes revisions 2 to 9. The namespace is terminating from revision 6 on, and has lost its contents at the end.
func terminateShop(t *testing.T, environ []string) {
	t.Helper()
	mustRun(t, environ,
		"put "+shopNamespace+" "+activeObject, "put /registry/secrets/shop/db "+activeObject, "put /registry/pods/shop/a "+activeObject,
		"put /registry/pods/shop/a "+terminatingObject, // 5
		"put "+shopNamespace+" "+terminatingObject, "put "+shopNamespace+" "+terminatingObject,
		"del /registry/pods/shop/a", "del /registry/secrets/shop/db")
}

func TestRewindToATerminatingNamespace(t *testing.T) {
	dataDir, dir := t.TempDir(), t.TempDir()
	endpoint, stop := serveDir(t, dataDir)
	terminateShop(t, []string{"ETCDCTL_ENDPOINTS=" + endpoint})
	mustRun(t, []string{"ETCDCTL_ENDPOINTS=" + endpoint}, "del "+shopNamespace)
	stop()
	handmadeBackup{dir: dir, bases: []int64{1, 7}}.write(t, dataDir)
	endpoint, stop = serveDir(t, dataDir)
	defer stop()
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	for _, rewind := range []string{"rewind -n shop", "rewind -n shop --from " + dir, "rewind /registry/"} {
		wantOutput(t, environ, rewind+" --to 8", 0, "Kubernetes would delete", shopNamespace+" was terminating", "use --to 5")
		wantOutput(t, environ, rewind+" --to 8 --json", 0, `"terminating":2`, `"last_good_revision":5`)
		wantOutput(t, environ, rewind+" --to 8 --apply", 1, "use --to 5", "Nothing was changed")
		wantOutput(t, environ, rewind+" --to 5", 0, "would delete 1 key again", "/registry/pods/shop/a was terminating", "use --to 4")
	}
	wantKeys(t, environ, "/registry/", "")
	for args, want := range map[string]string{"--to 5": "will delete 1 key again", "--to 8 --force": "will delete 2 keys again"} {
		got := run(t, environ, strings.Fields("rewind -n shop --apply "+args)...)
		if got.code != 0 || !strings.Contains(got.stdout, want) || strings.Contains(got.stdout, "done") {
			t.Errorf("%s: got %+v, want %q", args, got, want)
		}
		mustRun(t, environ, "del /registry/ --prefix")
	}
	wantOutput(t, environ, "rewind -n shop --to 4 --apply", 0, "done for 3 keys")
}

// The rewind does not write the namespace, which is still terminating.
func TestRewindIntoATerminatingNamespace(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	terminateShop(t, environ)
	wantOutput(t, environ, "rewind -n shop --to 8 --apply", 1, "use --to 5")
	for _, args := range []string{"-n shop --only-deleted", "/registry/secrets/shop/"} {
		wantOutput(t, environ, "rewind --to 4 --apply "+args, 1, shopNamespace+" is terminating now")
	}
	wantOutput(t, environ, "rewind -n shop --to 4 --apply", 0, "done for 3 keys")
}

func TestRewindWithoutAGoodRevision(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	mustRun(t, environ, "put "+shopNamespace+" "+terminatingObject, "put /registry/namespaces/secret k8s:enc:aescbc:v1:key1:x", "del /registry/ --prefix")
	wantOutput(t, environ, "rewind -n shop --to 3 --apply", 1, "has no earlier version")
	wantOutput(t, environ, "rewind -n secret --to 3", 0, "is encrypted")
}

func TestRewindOfNoKeys(t *testing.T) {
	environ, snapshot := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}, filepath.Join(t.TempDir(), "snapshot.db")
	mustRun(t, environ, "put "+shopNamespace+" 1", "put /other 1", "snapshot save "+snapshot)
	for _, to := range []string{" --to 3", " --to 3 --apply", " --from " + snapshot} {
		wantOutput(t, environ, "rewind -n shpo"+to, 1, "no key", "shpo")
		wantOutput(t, environ, "rewind /otehr"+to, 1, "no key", "/otehr")
		wantOutput(t, environ, "rewind /oth --exact"+to, 1, "no key")
		wantOutput(t, environ, "rewind -n shop"+to, 0, "0 created again")
	}
}
