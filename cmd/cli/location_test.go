package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// New data are for the first peer alone, whether the flag or the server's variable has the peers.
func TestNewDataWithPeers(t *testing.T) {
	const peers = "a=https://a.example:2380,b=https://b.example:2380"
	pod, path := []string{"KEELSON_PEERS=" + peers, "KEELSON_INITIAL_SIZE=2"}, snapshotFile(t, 3, plain())
	for _, c := range []struct {
		args string // DIR is a new directory
		code int
		want string
	}{
		{"snapshot restore FILE --data-dir=DIR --name=a", 0, "--peers=" + peers},
		{"snapshot restore FILE --data-dir=DIR --peers=", 0, "--data-dir="},
		{"snapshot restore FILE --data-dir=DIR --name=b --initial-cluster=b=http://b:1 --initial-advertise-peer-urls=http://b:1", 0, "--initial-cluster=b=http://b:1"},
		{"migrate --from=snapshot:FILE --to=dir:DIR --name=a --yes", 0, ""},
		{"snapshot restore FILE --data-dir=DIR", 2, "--name=a"},
		{"snapshot restore FILE --data-dir=DIR --name=b", 2, "only the first peer"},
		{"restore --from=DIR.backup --data-dir=DIR --name=b", 2, "only the first peer"},
		{"migrate --from=snapshot:FILE --to=dir:DIR --name=b --yes", 2, "only the first peer"},
		{"migrate --from=snapshot:FILE --to=snapshot:DIR --peers=" + peers, 2, "only for a new data directory"},
		{"snapshot restore FILE --data-dir=DIR --name=a --initial-cluster-token=x --peers=" + peers, 2, "--initial-cluster-token"},
	} {
		dir := filepath.Join(t.TempDir(), "data")
		o := run(t, pod, strings.Fields(strings.NewReplacer("FILE", path, "DIR", dir).Replace(c.args))...)
		if o.code != c.code || !strings.Contains(o.stdout+o.stderr, c.want) {
			t.Errorf("%s: got %+v, want code %d and %q", c.args, o, c.code, c.want)
		}
		if _, err := os.Stat(dir); (err == nil) != (c.code == 0) {
			t.Errorf("%s: the data directory: %v", c.args, err)
		}
		if c.code != 0 {
			continue
		}
		if o := run(t, pod, "check", "--data-dir", dir); o.code != 0 || o.stderr != "" || !strings.Contains(o.stdout, " 1 member") {
			t.Errorf("%s: the check gives %+v", c.args, o)
		}
		own := strings.Contains(string(contents(t, filepath.Join(dir, "member", "keelson.db"))), "https://a.example:2380")
		if own != strings.Contains(c.args, "--name=a") {
			t.Errorf("%s: the member has the first peer's URL: %v", c.args, own)
		}
	}
}
