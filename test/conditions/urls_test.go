package conditions

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/ports"
)

var _ = bringsAbout(condition.URLUnusable, socketDeleted, wrongPortAdvertised)

// socketDeleted deletes a socket's file, as a cleaner of /tmp does.
func socketDeleted(t *testing.T) situation {
	s, path := newServer(t), filepath.Join(t.TempDir(), "s")
	s.start("--listen-client-urls=http://" + s.Endpoint + ",unix://" + path).ready().awaitStatus(status.sound)
	assert.OK(t, os.Remove(path))
	return situation{server: s}
}

func wrongPortAdvertised(t *testing.T) situation {
	s := serve(t, "--advertise-client-urls=http://"+ports.Address(t))
	return situation{server: s, byHand: func() { s.start("--advertise-client-urls=http://" + s.Endpoint).ready() }}
}

var _ = followed(map[string]func(*testing.T){
	"a client holds all connections that the limit of open files allows": func(t *testing.T) {
		s := newServer(t)
		s.Wrapper = []string{"prlimit", "--nofile=170"}
		s.start().ready().put("before", 1)
		var held []*grpc.ClientConn
		for i := range 30 {
			held = append(held, s.Dial(t))
			held[i].Connect()
		}
		s.await("the server to notice", func(ctx context.Context) error { // its regular check would take half a minute
			o, err := usagepb.NewUsageClient(s.conn).Overview(ctx, &usagepb.OverviewRequest{ProveMs: 3000})
			if !strings.Contains(o.String(), "its limit of open files") {
				return fmt.Errorf("got %v and %v", o.GetConditions(), err)
			}
			return nil
		})
		s.operate().with(remedy.ActionStopOther, func(remedy.Step, string) {
			for _, conn := range held {
				conn.Close()
			}
		}).takes(condition.URLUnusable, "stop those clients")
		s.isWellWith("before")
	},
})

// leased is a server on a machine with a network of its own, whose address the test changes.
type leased struct {
	*server
	enter []string
	// login has the flags for TLS, and scheme fits them.
	login  []string
	scheme string
}

const oldAddress, newAddress = "10.1.0.5", "10.1.0.77"

func newLeased(t *testing.T) *leased {
	holder := child.Run(t, exec.Command("unshare", "--map-root-user", "--net", "sleep", "600"))
	await.Until(t, "the network", func() bool {
		name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", holder.Pid()))
		return string(name) == "sleep\n"
	})
	l := &leased{server: newServer(t), scheme: "http://"}
	l.enter = []string{"nsenter", fmt.Sprint("--target=", holder.Pid()), "--user", "--net", "--preserve-credentials"}
	l.Wrapper = l.enter
	l.inside("ip", "link", "set", "lo", "up")
	l.inside("ip", "link", "add", "eth0", "up", "type", "veth")
	l.inside("ip", "address", "add", oldAddress+"/24", "dev", "eth0")
	return l
}

func (l *leased) command(words ...string) *exec.Cmd {
	if words[0] == "keelson" {
		words = append([]string{launch.Binary(l.t, keelson)}, words[1:]...)
	}
	return exec.CommandContext(l.t.Context(), l.enter[0], slices.Concat(l.enter[1:], words)...)
}

func (l *leased) inside(words ...string) {
	l.t.Helper()
	if out, err := l.command(words...).CombinedOutput(); err != nil {
		l.t.Fatalf("%v: %v: %s", words, err, out)
	}
}

func (l *leased) client(url string, args ...string) []string {
	return slices.Concat([]string{"keelson"}, args, l.login, []string{"--endpoints=" + url})
}

func (l *leased) awaitStatus(want func(status) bool) (st status) {
	l.t.Helper()
	l.await("the status", func(ctx context.Context) error {
		out, _ := l.command(l.client(l.scheme+"127.0.0.1:2379", "status", "--json")...).Output() // the text tells
		if st = (status{}); json.Unmarshal(out, &st) == nil && want(st) {
			return nil
		}
		wait.Sleep(ctx, betweenCommands)
		return fmt.Errorf("%s", out)
	})
	return st
}

func serves(st status) bool { return st.sound() && st.Keys != nil }

// getsNewAddress changes the address of a running server, calls meanwhile, and expects the status to say so.
func (l *leased) getsNewAddress(meanwhile func()) {
	l.awaitStatus(serves)
	l.inside("ip", "address", "del", oldAddress+"/24", "dev", "eth0")
	l.inside("ip", "address", "add", newAddress+"/24", "dev", "eth0")
	meanwhile()
	found := l.awaitStatus(func(st status) bool { return st.has(condition.URLUnusable) }).find(condition.URLUnusable)
	if want := oldAddress + " is not an address of this machine, which has " + newAddress; !strings.HasSuffix(found.Text, want) {
		l.t.Errorf("the text is %q, want %q", found.Text, want)
	}
}

// likeContainer makes the server take its machine for a container.
func (l *leased) likeContainer() {
	l.Wrapper = slices.Concat(l.enter, []string{"env", "KUBERNETES_SERVICE_HOST=localhost"})
}

func TestAddressByDHCP(t *testing.T) {
	t.Parallel()
	t.Run("flags, and the old address comes back", func(t *testing.T) {
		t.Parallel()
		l, clients := newLeased(t), "http://"+oldAddress+":2379"
		l.start("--advertise-client-urls="+clients, "--listen-client-urls=http://127.0.0.1:2379,"+clients)
		l.getsNewAddress(func() {})
		l.inside("ip", "address", "add", oldAddress+"/24", "dev", "eth0")
		l.awaitStatus(serves)
	})
	t.Run("init, and a reboot of a container", func(t *testing.T) {
		t.Parallel()
		l := newLeased(t)
		l.likeContainer()
		dir, restart := l.setUp()
		l.getsNewAddress(restart)
		file := filepath.Join(dir, "keelson.yaml") // "Change an address" in the manual
		text, err := os.ReadFile(file)
		assert.OK(t, err)
		assert.OK(t, os.WriteFile(file, []byte(strings.ReplaceAll(string(text), oldAddress, newAddress)), 0o600))
		restart()
		l.awaitStatus(serves)
		l.inside(l.client("https://"+newAddress+":2379", "put", "k", "v")...)
	})
}

// A container may be unable to reach the port that its host has published.
func TestPublishedPortIsNoFault(t *testing.T) {
	t.Parallel()
	l := newLeased(t)
	l.likeContainer()
	l.start("--advertise-client-urls=http://192.168.1.5:2379,http://127.0.0.1:12379", "--listen-client-urls=http://0.0.0.0:2379")
	l.awaitStatus(serves)
}

// setUp runs keelson init, and starts the server.
func (l *leased) setUp() (dir string, restart func()) {
	dir = l.t.TempDir()
	l.inside("keelson", "init", "--dir="+dir, "--name=n0", "--address="+oldAddress)
	in := func(name string) string { return filepath.Join(dir, "pki", name) }
	l.scheme, l.login = "https://", []string{"--cacert=" + in(config.PKICAFile), "--cert=" + in(config.PKIAdminFile), "--key=" + in(config.PKIKeyFile)}
	restart = func() { l.startAs(launch.Verbatim, "--config-file="+filepath.Join(dir, "keelson.yaml")) }
	restart()
	return dir, restart
}

func TestOnlyCopyAfterInit(t *testing.T) {
	t.Parallel()
	l, workDir := newLeased(t), t.TempDir()
	dir, _ := l.setUp()
	l.awaitStatus(serves)
	l.inside(l.client("https://127.0.0.1:2379", "put", "k", "v")...)
	assert.OK(t, os.RemoveAll(filepath.Join(dir, "data")))
	found := l.awaitStatus(func(st status) bool { return st.has(condition.StorageFailing) }).find(condition.StorageFailing)
	hands := situation{server: l.server}.everyHand()
	hands[remedy.ActionStop] = l.byHand()[remedy.ActionStop]
	hands[remedy.ActionRun] = func(step remedy.Step, _ string) {
		cmd := l.command(step.Words...)
		if cmd.Dir = workDir; !step.Connects {
			cmd.Args = append(cmd.Args, "--yes") // the test has no terminal
		}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", step.Words, err, out)
		}
	}
	operator.Follow(t, condition.StorageFailing, found.Plan[2], hands)
	assert.Equal(t, *l.awaitStatus(serves).Keys, 1)
}
