package guide

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
)

const page = "../../../docs/advanced/clients.md"

// node simulates a control plane with one or more members. It uses kubeadm's certificates and flags, and the directory layout that
// docs/advanced/clients.md describes.
type node struct {
	t         *testing.T
	dir, bin  string
	tools     string // the first directory searched for etcdctl and etcdutl
	members   []*launch.Server
	prelude   string   // shell commands that run before every script
	datastore []string // datastore flags; nil if the data is in the data directory
}

func newNode(t *testing.T, members int, datastore ...string) *node {
	t.Helper()
	bin := filepath.Dir(launch.Binary(t, "keelson"))
	n := &node{t: t, dir: t.TempDir(), bin: bin, tools: bin, datastore: datastore}
	for _, d := range []string{"pki", "backups"} {
		if err := os.Mkdir(filepath.Join(n.dir, d), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	pki(t, filepath.Join(n.dir, "pki"))
	for i := range members {
		name := fmt.Sprint("node", i+1)
		o := launch.Options{Name: name, DataDir: filepath.Join(n.dir, name), Secure: true, PeerURL: "https://" + ports.Address(t)}
		n.members = append(n.members, launch.Prepare(t, o))
	}
	n.start()
	return n
}

// start starts the members, as the manifests of kubeadm do.
func (n *node) start() {
	n.t.Helper()
	file := func(name string) string { return filepath.Join(n.dir, "pki", name) }
	for _, m := range n.members {
		if err := os.MkdirAll(m.DataDir, 0o700); err != nil {
			n.t.Fatal(err)
		}
		m.InitialCluster = launch.Peers(n.members...)
		m.Flags = append([]string{
			"--cert-file=" + file("server.crt"), "--key-file=" + file("server.key"), "--client-cert-auth=true", "--trusted-ca-file=" + file("ca.crt"),
			"--peer-cert-file=" + file("peer.crt"), "--peer-key-file=" + file("peer.key"), "--peer-client-cert-auth=true", "--peer-trusted-ca-file=" + file("ca.crt"),
			"--feature-gates=InitialCorruptCheck=true", "--snapshot-count=10000", "--watch-progress-notify-interval=5s",
			"--quota-backend-bytes=20971520", "--listen-metrics-urls=http://127.0.0.1:0",
		}, n.datastore...)
	}
	if err := launch.StartAll(n.t.Context(), n.members...); err != nil {
		n.t.Fatal(err)
	}
}

func (n *node) stop() {
	n.t.Helper()
	for _, m := range n.members {
		if err := m.Stop(); err != nil {
			n.t.Error(err)
		}
	}
}

// sh runs a script on a member's node and returns its output.
func (n *node) sh(m *launch.Server, script string) string {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), time.Minute)
	defer cancel()
	local := strings.NewReplacer(
		"/etc/kubernetes/pki/etcd", filepath.Join(n.dir, "pki"),
		"/var/backups", filepath.Join(n.dir, "backups"),
		"/var/lib/etcd", m.DataDir+"-restored",
		"node1=https://10.0.0.1:2380", m.InitialCluster,
		"--name=node1", "--name="+m.Name,
		"https://10.0.0.1:2380", m.PeerURL,
		"https://127.0.0.1:2379", m.URL(),
	)
	cmd := exec.CommandContext(ctx, "bash", "-euo", "pipefail", "-c", local.Replace(n.prelude+script))
	cmd.Env = append(os.Environ(), "PATH="+n.tools+":"+n.bin+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil {
		n.t.Fatalf("script failed: %v\n%s\noutput:\n%s", err, script, out)
	}
	return string(out)
}

// restore restarts the members on a restored snapshot and checks their keys. script is the etcdutl command for the restore.
// On Postgres the data comes from "keelson snapshot restore", because etcdutl cannot write to Postgres.
func (n *node) restore(script string) {
	n.t.Helper()
	const all = "etcdctl get /registry --prefix\n"
	want := n.sh(n.members[0], all)
	n.sh(n.members[0], "etcdctl del /registry --prefix\n")
	for _, m := range n.members[1:] {
		n.sh(m, script)
	}
	n.stop()
	if n.datastore != nil {
		n.datastore[len(n.datastore)-1] = "--datastore-name=restored"
		n.sh(n.members[0], "keelson snapshot restore /var/backups/etcd.db "+strings.Join(n.datastore, " ")+" --bump-revision=1000000000 --mark-compacted\n")
	} else {
		for _, m := range n.members {
			m.DataDir += "-restored"
		}
	}
	n.start()
	if got := n.sh(n.members[0], all); got != want {
		n.t.Errorf("restored: %s, want %s", got, want)
	}
	// Clients may have cached data that is newer than the snapshot, so they must be forced to list the keys again.
	// Check that the revision was raised, and that a watch from an old revision fails.
	if out := n.sh(n.members[0], "etcdctl get none --write-out=json\n"); !regexp.MustCompile(`"revision":1\d{9}\b`).MatchString(out) {
		n.t.Errorf("the revision was not raised: %s", out)
	}
	if out := n.sh(n.members[0], "timeout 20 etcdctl watch /registry --prefix --rev=9 2>&1 || true\n"); !strings.Contains(out, "required revision has been compacted") {
		n.t.Errorf("a watch from an old revision was not refused: %s", out)
	}
}

// fill puts large values until the server refuses them for lack of space.
func (n *node) fill() {
	n.t.Helper()
	n.sh(n.members[0], `
for i in $(seq 60); do
  head -c 1000000 /dev/zero | tr '\\0' x | etcdctl put /registry/large >/dev/null 2>&1 || exit 0
done
exit 1
`)
}

// step is one step of an etcd runbook, with the output that it must print.
type step struct {
	name   string
	script string
	writes []string // regular expressions that the output must match
	before func(n *node)
	after  func(n *node, script string)
}

// runbook returns the common tasks of an etcd operator. docs/advanced/clients.md promises that they work, and shows two of them.
func runbook(t *testing.T, members int) []step {
	t.Helper()
	shown := blocks(t, page)
	if len(shown) != 2 {
		t.Fatalf("the page has %d blocks, want 2", len(shown))
	}
	exportVariables, saveSnapshot := shown[0].script, shown[1].script
	const raise = "--bump-revision=1000000000 --mark-compacted"
	if !strings.Contains(read(t, page), raise) {
		t.Errorf("the page does not say to restore with %s", raise)
	}

	rows := strings.Repeat(`[^\n]*started[^\n]*\n`, members)
	const healthy = `https://127.0.0.1:\d+ is healthy: successfully committed proposal: took = `
	return []step{
		{
			name: "connect with flags",
			script: `etcdctl endpoint health --endpoints=https://127.0.0.1:2379 --cacert=/etc/kubernetes/pki/etcd/ca.crt \
				--cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt --key=/etc/kubernetes/pki/etcd/healthcheck-client.key`,
			writes: []string{healthy},
		},
		{name: "connect with variables", script: exportVariables, after: func(n *node, script string) { n.prelude = script }},
		{
			name: "check health and status",
			script: `etcdctl endpoint health
				etcdctl member list --write-out=table
				etcdctl endpoint status --cluster --write-out=table
				etcdctl endpoint hashkv --cluster`,
			writes: []string{
				healthy, `[│|] +ID +[│|] +STATUS +[│|] +NAME +[│|][^\n]*\n[├+][^\n]*\n` + rows + `[└+]`, `IS LEADER`, `true`, `https://127.0.0.1:\d+, \d+`,
			},
		},
		{
			name: "look at the keys",
			before: func(n *node) {
				n.sh(n.members[0], "for k in a b c d e f g; do etcdctl put /registry/$k $k; done\n")
			},
			script: `etcdctl get /registry --prefix --keys-only --limit=5
				etcdctl get /registry --prefix --limit=1 --write-out=json`,
			writes: []string{`/registry/a`, `"count":7`},
		},
		{
			name:   "save a snapshot",
			script: saveSnapshot,
			// The test writes 7 keys, but etcdutl before version 3.6 reports 15, because it counts the keys of all bbolt buckets.
			writes: []string{`Snapshot saved at `, `[│|] +HASH +[│|] +REVISION +[│|] +TOTAL KEYS +[│|]`, `[│|] +8 [│|] +(7|15) [│|]`},
		},
		{
			name: "restore the snapshot",
			script: `etcdutl snapshot restore /var/backups/etcd.db --data-dir=/var/lib/etcd --name=node1 \
				--initial-cluster=node1=https://10.0.0.1:2380 --initial-advertise-peer-urls=https://10.0.0.1:2380 ` + raise,
			after: (*node).restore,
		},
		{
			name:   "compact",
			before: (*node).fill,
			script: `rev=$(etcdctl endpoint status --write-out="json" | egrep -o '"revision":[0-9]*' | egrep -o '[0-9].*' | head -1)
				etcdctl compact $rev`,
			writes: []string{`compacted revision \d+`},
		},
		{
			name: "defragment",
			script: `etcdctl defrag
				etcdctl endpoint status --write-out=table`,
			writes: []string{`Finished defragmenting etcd member\[https://127.0.0.1:\d+\]`, `IS LEADER`},
		},
		{
			name:   "run keelson with etcdctl's variables",
			script: "keelson size",
			writes: []string{`(?m)^ +KEYS +SIZE +OLD +OLD SIZE +PREFIX$`, `(?m) /registry/$`},
		},
		{
			name: "disarm the alarm",
			script: `etcdctl alarm list
				etcdctl alarm disarm`,
			writes: []string{`memberID:\d+ +alarm:NOSPACE`},
			after: func(n *node, _ string) {
				if out := n.sh(n.members[0], "etcdctl alarm list 2>&-; etcdctl put /registry/after space 2>&-\n"); out != "OK\n" {
					n.t.Errorf("after disarming the alarm: got %s, want OK", out)
				}
			},
		},
	}
}

func TestGuide(t *testing.T) {
	t.Run("sqlite", func(t *testing.T) { follow(t, newNode(t, 1)) })
	t.Run("raft", func(t *testing.T) { follow(t, newNode(t, 3)) })
	t.Run("postgres", func(t *testing.T) {
		follow(t, newNode(t, 1, "--datastore="+pg.Run(t, pg.Options{}).URL("postgres"), "--datastore-name=first"))
	})
}

// TestOldTools runs the runbook with older versions of etcdctl and etcdutl, because operators keep their tools when they replace the server.
// If an old etcd release has no etcdutl, the test uses the etcdutl of a newer release.
func TestOldTools(t *testing.T) {
	for _, tools := range []string{"etcd36", "etcd35", "distribution"} {
		t.Run(tools, func(t *testing.T) {
			n := newNode(t, 1)
			n.tools = filepath.Join(n.bin, tools)
			if _, err := os.Stat(filepath.Join(n.tools, "etcdctl")); err != nil {
				t.Fatalf("%v: make old-tools builds it", err)
			}
			t.Log(n.sh(n.members[0], "ETCDCTL_API=3 etcdctl version\n"))
			follow(t, n)
		})
	}
}

// follow runs the steps of the runbook and checks their output.
func follow(t *testing.T, n *node) {
	for _, s := range runbook(t, len(n.members)) {
		if s.before != nil {
			s.before(n)
		}
		out := n.sh(n.members[0], s.script)
		for _, w := range s.writes {
			if !regexp.MustCompile(w).MatchString(out) {
				t.Errorf("%s: nothing like %q in\n%s", s.name, w, out)
			}
		}
		if s.after != nil {
			s.after(n, s.script)
		}
	}
}
