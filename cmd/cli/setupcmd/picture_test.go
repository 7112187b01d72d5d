package setupcmd_test

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	platform "github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// rejecting is a network whose firewall rejects the connections to some addresses.
type rejecting struct {
	platform.Network
	closed sync.Map
}

func (r *rejecting) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	if _, closed := r.closed.Load(address); closed {
		return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
	}
	return r.Network.Dial(ctx, d, network, address)
}

func TestJoinFindsClosedPorts(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b := inDir(t, "a"), inDir(t, "b")
	wall := &rejecting{Network: a.system.Net()}
	a.system.Network = wall
	a.init().want(t, 0)
	a.serve()
	host, port, _ := net.SplitHostPort(b.address)
	number, _ := strconv.Atoi(port)
	peer := net.JoinHostPort(host, strconv.Itoa(number+1))
	wall.closed.Store(peer, nil)
	wall.closed.Store(b.address, nil)
	token := a.invite()
	b.unchanged(func() output { return b.join(token) }).want(t, 1, "a cannot reach b at "+peer, "Allow connections from the other machines to "+peer)
	wall.closed.Delete(peer)
	b.join(token).want(t, 0, "Warning: a cannot reach b at "+b.address)
}

// The status must not advise to trust the CA of a server that has taken a lost member's address.
func TestStrangerAtAMembersAddress(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for name, occupy := range map[string]func(t *testing.T, address string){
		"another Keelson": func(t *testing.T, address string) {
			stranger := inDir(t, "stranger")
			stranger.address = address
			stranger.init().want(t, 0)
			stranger.serve()
		},
		"a web server": func(t *testing.T, address string) {
			client := netip.MustParseAddrPort(address)
			listener, err := net.Listen("tcp", netip.AddrPortFrom(client.Addr(), client.Port()+1).String())
			assert.OK(t, err)
			web := &httptest.Server{Listener: listener, EnableHTTP2: true, Config: &http.Server{ErrorLog: log.New(io.Discard, "", 0)}}
			web.StartTLS()
			t.Cleanup(web.Close)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			all := newPair(t)
			all[1].stop()
			occupy(t, all[1].address)
			await.Success(t, "the stranger to be named", func(context.Context) error {
				if out := all[0].status().stdout; !strings.Contains(out, "without the key") || strings.Contains(out, "certificate_unusable") {
					return errors.New(out)
				}
				return nil
			})
		})
	}
}

func TestStatusOfAStoppedService(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a := withPackage(t, "a")
	a.prepare = func(p *command.Program) { p.Proc = t.TempDir() } // the servers of other tests share this process
	a.run("status", "--local").want(t, 1, "has never been set up", "in another way", "keelson member invite")
	a.init().want(t, 0, "All is well")
	file := a.settings + "/keelson.yaml"
	intact := read(t, file)
	hands := operator.Hands{
		remedy.ActionCorrect: operator.Only(t, file, func() { write(t, file, intact) }),
		remedy.ActionStart: func(step remedy.Step, _ string) {
			_, err := a.systemd.Systemctl(t.Context(), step.Words[1])
			assert.OK(t, err)
		},
	}
	typo := "line " + strconv.Itoa(strings.Count(intact, "\n")+1)
	for settings, want := range map[string][]string{intact: nil, intact + "log-level info\n": {file, typo}} {
		_, err := a.systemd.Systemctl(t.Context(), "stop")
		assert.OK(t, err)
		write(t, file, settings)
		follow := func(want ...string) {
			var status struct{ Conditions []condition.Condition }
			assert.OK(t, json.Unmarshal([]byte(a.run("status", "--local", "-w", "json").want(t, 1, want...).stdout), &status))
			assert.Equal(t, len(status.Conditions), 1)
			operator.Follow(t, status.Conditions[0].Name, status.Conditions[0].Plan[0], hands)
		}
		if settings != intact {
			follow(want...)
		}
		a.run("status").want(t, 1, "\n    systemctl start keelson\n")
		follow("the server on a is not running")
		a.client("status")
	}
}

func TestInitNeedsEtcdctlsVariablesOnlyForASource(t *testing.T) {
	t.Parallel()
	a := inDir(t, "a")
	a.environ = []string{"ETCDCTL_DIAL_TIMEOUT=5"}
	a.init("--dry-run").want(t, 0)
	a.init("--dry-run", "--from", "http://127.0.0.1:1").want(t, 2, "ETCDCTL_DIAL_TIMEOUT")
}

func TestLocalFindsTheFilesOfAStoppedService(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a := withPackage(t, "a")
	a.prepare = func(p *command.Program) { p.Proc = t.TempDir() }
	a.init().want(t, 0)
	a.client("put", "greeting", "hello")
	_, err := a.systemd.Systemctl(t.Context(), "stop")
	assert.OK(t, err)
	for _, name := range []string{"check", "repair"} {
		a.run(name, "--local").want(t, 0, "1 key")
	}
}

func TestStatusSeesTheUnit(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a := withPackage(t, "a")
	a.init().want(t, 0, "All is well")
	a.prepare = func(p *command.Program) { p.Proc = "/proc" }
	file := a.settings + "/keelson.env"
	intact := read(t, file)
	write(t, file, "ETCD_HEARTBEAT_INTERVAL=often\n")
	a.status().want(t, 1, "Not well: restart_unsafe", "Correct "+file)
	write(t, file, "ETCD_DATA_DIR=/elsewhere\n")
	a.status().want(t, 1, "would not find the server's settings", "Correct "+file)
	write(t, file, intact)
	a.systemd.Unit["UnitFileState"] = "disabled"
	a.status().want(t, 1, "systemctl enable keelson")
	a.systemd.Unit["UnitFileState"], a.systemd.Unit["LoadState"] = "masked", "masked"
	a.status().want(t, 1, "systemctl unmask keelson")
	a.systemd.Unit["UnitFileState"], a.systemd.Unit["LoadState"] = "enabled", "loaded"
	a.client("status")
}

func TestStoppedServiceWithoutItsKeys(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a := withPackage(t, "a")
	a.prepare = func(p *command.Program) { p.Proc = t.TempDir() }
	a.init().want(t, 0, "All is well")
	a.client("put", "greeting", "hello")
	stop := func(remedy.Step, string) {
		_, err := a.systemd.Systemctl(t.Context(), "stop")
		assert.OK(t, err)
	}
	stop(remedy.Step{}, "")
	write(t, a.state+"/pki/machine.key", "")
	a.run("status", "--local", "-w", "json").want(t, 1, "machine.key has no private key")
	aside := a.setAside()
	a.init("--ca", aside+"/pki", "--from", aside+"/data").want(t, 0)
	a.wantGreeting()
	stop(remedy.Step{}, "")
	assert.OK(t, os.RemoveAll(a.state+"/pki"))
	a.run("status", "--local").want(t, 1, "restart_unsafe", "back")
}

func TestSpareTestsWhatALeaderNeeds(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b := inDir(t, "a"), inDir(t, "b")
	share, link := t.TempDir(), t.TempDir()+"/backups"
	assert.OK(t, os.Symlink(share, link))
	a.init("--backup-to", share).want(t, 0)
	a.serve()
	a.client("put", "greeting", "hello")
	b.join(a.invite()).want(t, 0)
	write(t, b.settings+"/keelson.yaml", with(read(t, b.settings+"/keelson.yaml"), "backup-to: "+link))
	b.serve()
	a.client("status")
	mount := func(dir string) {
		assert.OK(t, os.Remove(link))
		assert.OK(t, os.Symlink(dir, link))
	}
	mount(t.TempDir())
	a.call("status").want(t, 1, "backup_not_shared", link)
	mount(share)
	a.client("status")

	other, err := net.Listen("tcp", b.address)
	assert.OK(t, err)
	a.status().want(t, 1, "could not become a member: cannot bind "+b.address, "ss -ltnp")
	other.Close()
	a.client("status")
}
