//go:build chart

package chart

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestRenderRestore(t *testing.T) {
	for values, want := range map[string]string{
		"{restore: {to: 1000000007}, backup: {existingClaim: c}}":                         "restore --to=1000000007 --from=/backup/keelson ",
		"{restore: {to: 1d}, backup: {existingClaim: c}, auth: {existingSecret: root}}":   " --yes ",
		"{restore: {to: 1d, from: prod}, backup: {s3: {bucket: b, prefix: own}}}":         "--to=1d --from=s3://b/prod ",
		"{restore: {snapshot: a.db, existingClaim: c}, backup: {existingClaim: c}}":       "restore --from=/backup/a.db ",
		"{restore: {snapshot: 's3://b/k'}, backup: {identitySecret: i, s3: {region: r}}}": "--backup-s3-region=r --backup-identity-file",
	} {
		all := render(t, name, values)
		if got := strings.Join(all.find(t, "^Job/keelson-restore").Spec.Template.Spec.Containers[0].Args, " "); !strings.Contains(got, want) {
			t.Errorf("%s runs %q, want %q in that", values, got, want)
		}
		if slices.ContainsFunc(all, func(o object) bool { return o.Kind == "StatefulSet" }) {
			t.Errorf("%s starts servers, which would found an empty cluster", values)
		}
	}
}

const backupClaim = `{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"},
	"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}`

// TestRestore follows the guide's steps back to an earlier moment, and then to a snapshot.
func TestRestore(t *testing.T) {
	r := newRelease(t, 4)
	r.must(run(t.Context(), backupClaim, "kubectl", "-n", r.namespace, "create", "-f-"))
	const backedUp = "--set=replicas=1,backup.existingClaim=backups,backup.interval=1s"
	r.helm("install", backedUp)
	keys := []string{prefix + "1", prefix + "2", prefix + "3"}
	put := func(key string) {
		r.until("a write", func() error { return r.put(key) })
		r.awaitBackup("--from=/backup/" + name)
	}
	put(keys[0])
	moment := r.revision()
	put(keys[1])
	r.must(r.exec(r.member(0), "keelson", "snapshot", "save", "/backup/saved.db"))
	out := r.must(r.exec(r.member(0), "keelson", "snapshot", "save", "-"))
	if sum := sha256.Sum256([]byte(out[:max(len(out)-sha256.Size, 0)])); !strings.HasSuffix(out, string(sum[:])) {
		t.Errorf("the %d bytes that have left the pod are no snapshot", len(out))
	}
	put(keys[2])

	for _, c := range []struct {
		values, source string
		size           int
		lost           []string
	}{
		{backedUp, fmt.Sprint("--set=restore.to=", moment), 1, keys[1:]},
		{replicas(3), "--set=restore.snapshot=saved.db,restore.existingClaim=backups", 3, keys[2:]},
	} {
		r.uninstall()
		r.kubectl("delete", "pvc", "store-"+r.member(0))
		r.helm("install", c.values, c.source, "--wait", "--wait-for-jobs")
		r.helm("upgrade", c.values)
		for _, pod := range r.awaitReady(c.size) {
			if lost := r.missing(pod, keys); !slices.Equal(lost, c.lost) || r.revision() < restored {
				t.Errorf("%s: %s lacks %q at revision %d, want %q and a raised revision", c.source, pod, lost, r.revision(), c.lost)
			}
		}
	}
}
