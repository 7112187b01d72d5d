package setupcmd_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// This file follows the ways that replace data or keys on machines with the package. Each case makes the "if" of one way true, and
// names the keys that the store must have afterwards.

// services are the machines of one cluster, each with the package.
type services struct {
	machines
	t      *testing.T
	backup string
}

// newServices returns a well cluster with the key "first". The flags are those of keelson init.
func newServices(t *testing.T, names string, flags ...string) services {
	s := services{t: t, backup: t.TempDir()}
	for i, name := range strings.Fields(names) {
		m := withPackage(t, name)
		m.system.Unit = "keelson"
		m.showOnlyWhileActive()
		if s.machines = append(s.machines, m); i == 0 {
			m.init(append(flags, "--backup-to", s.backup)...).want(t, 0)
		} else {
			m.join(s.machines[0].invite()).want(t, 0)
		}
	}
	s.save("a", "first")
	s.isWell()
	return s
}

// showOnlyWhileActive gives the commands a /proc that has this process while the service runs. All servers share the process, so a
// stopped machine would otherwise take the servers of other machines for its own.
func (m *machine) showOnlyWhileActive() {
	proc, self := m.t.TempDir(), "/proc/self"
	if m.system.Network != nil {
		self = selfWithoutSockets(m.t)
	}
	link := fmt.Sprint(proc, "/", os.Getpid())
	m.prepare = func(p *command.Program) { p.Proc = proc }
	m.systemd.Before = func(verb string) error {
		if verb == "enable" {
			return nil
		}
		if err := os.RemoveAll(link); err != nil || verb == "stop" {
			return err
		}
		return os.Symlink(self, link)
	}
}

// selfWithoutSockets returns a stand-in for /proc/self without the kernel's tables of sockets. They are costly to read, and have no
// socket of a bubble.
func selfWithoutSockets(t *testing.T) string {
	self := t.TempDir()
	entries, err := os.ReadDir("/proc/self")
	assert.OK(t, err)
	for _, e := range entries {
		if e.Name() != "net" {
			assert.OK(t, os.Symlink("/proc/self/"+e.Name(), filepath.Join(self, e.Name())))
		}
	}
	return self
}

// systemctl applies a verb to the services of some machines.
func (s services) systemctl(verb, names string) {
	s.t.Helper()
	for name := range strings.FieldsSeq(names) {
		_, err := s.named(name).systemd.Systemctl(s.t.Context(), verb)
		assert.OK(s.t, err)
	}
}

// put writes a key through one machine, and returns its revision.
func (s services) put(name, key string) int64 {
	s.t.Helper()
	var response struct{ Header struct{ Revision int64 } }
	assert.OK(s.t, json.Unmarshal([]byte(s.named(name).client("put", key, "yes", "-w", "json")), &response))
	return response.Header.Revision
}

// save is like put, and also waits until the backup has the key.
func (s services) save(name, key string) int64 {
	s.t.Helper()
	revision := s.put(name, key)
	nt.AwaitBackup(s.t, s.backup, revision)
	return revision
}

// image copies a directory of a stopped machine's state. The result puts the copy back.
func (s services) image(name, dir string) (rollBack func()) {
	path, saved := filepath.Join(s.named(name).state, dir), s.t.TempDir()
	assert.OK(s.t, os.CopyFS(saved, os.DirFS(path)))
	return func() {
		assert.OK(s.t, errors.Join(os.RemoveAll(path), os.Rename(saved, path), os.Chmod(path, 0o700)))
	}
}

// loseData stops machines, and deletes their data directories.
func (s services) loseData(names string) {
	s.systemctl("stop", names)
	for name := range strings.FieldsSeq(names) {
		assert.OK(s.t, os.RemoveAll(s.named(name).state+"/data"))
	}
}

func (s services) set(name, setting string) {
	file := s.named(name).settings + "/keelson.yaml"
	write(s.t, file, with(read(s.t, file), setting))
}

// hurryBackup shortens the backup's interval from the next start on. The listings then follow sooner too, and five of them end backup_rival.
func (s services) hurryBackup() {
	for _, m := range s.machines {
		s.set(m.name, "backup-continuous: 100ms")
	}
}

// take follows the way that has the words, from the status on one machine. The way must name a loss.
// choices has pairs of a word in capitals and its value.
func (s services) take(at string, name condition.Name, words string, choices ...string) {
	s.t.Helper()
	way := s.named(at).way(name, words)
	if way.Loses == "" {
		s.t.Errorf("the way names no loss: %v", remedy.Plan{way})
	}
	operator.Follow(s.t, name, way, s.hands(at, choices...))
}

// hands returns the hands of an operator who is logged in to one machine.
func (s services) hands(at string, choices ...string) operator.Hands {
	var mayWait bool
	service := func(verbs ...string) operator.Hand {
		return func(_ remedy.Step, on string) {
			for _, verb := range verbs {
				s.systemctl(verb, s.named(on).name)
			}
		}
	}
	return operator.Hands{
		remedy.ActionStop: service("stop"), remedy.ActionStart: service("start"), remedy.ActionRestart: service("stop", "start"),
		remedy.ActionWait: func(remedy.Step, string) { mayWait = true },
		remedy.ActionSet:  func(step remedy.Step, on string) { s.set(on, step.Target+": "+step.Value) },
		remedy.ActionMoveAway: func(step remedy.Step, on string) {
			path := step.Target
			if path == remedy.DataDirectory {
				path = s.named(on).state + "/data"
			}
			assert.OK(s.t, os.Rename(path, filepath.Join(s.t.TempDir(), "away")))
		},
		remedy.ActionRun: func(step remedy.Step, on string) {
			if on == "" {
				on = at
			}
			m := s.named(on)
			args := strings.Fields(strings.NewReplacer(choices...).Replace(strings.Join(step.Words[1:], " ")))
			if i := slices.Index(args, "--local"); i >= 0 && args[0] == "member" { // --local would find all servers of the process
				args[i] = "--data-dir=" + m.state + "/data"
			}
			if args[0] == "restore" {
				args = append(args, "--yes")
			}
			if mayWait { // the command refuses until the wait is over
				mayWait = false
				m.insist(func() output { return m.run(args...) })
			} else {
				m.run(args...).want(s.t, 0)
			}
		},
	}
}

func (s services) isWell() {
	s.t.Helper()
	await.Success(s.t, "a well store", func(context.Context) error {
		if o := s.machines[0].status(); o.code != 0 {
			time.Sleep(statusPause)
			return errors.New(o.stdout + o.stderr)
		}
		return nil
	})
}

// have fails the test unless each of the members has exactly the keys.
func (s services) have(keys, members string) {
	s.t.Helper()
	for name := range strings.FieldsSeq(members) {
		assert.Equal(s.t, strings.Join(strings.Fields(s.named(name).client("get", "", "--prefix", "--keys-only")), " "), keys)
	}
}

// isWellWith waits until the store is well. The given members must have exactly the keys, and the backup must take a new write.
func (s services) isWellWith(keys, members string) {
	s.t.Helper()
	s.isWell()
	s.have(keys, members)
	s.save(strings.Fields(members)[0], "afterwards")
	s.isWell()
}

// bury lets the members go back to copies that lack the key "buried". They then write "later".
func (s services) bury(members string) services {
	s.systemctl("stop", members)
	s.hurryBackup()
	var rollBacks []func()
	for name := range strings.FieldsSeq(members) {
		rollBacks = append(rollBacks, s.image(name, "data"))
	}
	s.systemctl("start", members)
	s.save("a", "buried")
	s.systemctl("stop", members)
	for _, rollBack := range rollBacks {
		rollBack()
	}
	s.systemctl("start", members)
	s.put("a", "later")
	return s
}

// restoredAlone returns three machines. a was restored, and serves the keys "first" and "restored".
// The others are stopped, and have "first" and "old".
func restoredAlone(t *testing.T) services {
	s := newServices(t, "a b c")
	moment := s.put("a", "first")
	s.save("a", "old")
	s.have("first old", "b c")
	s.systemctl("stop", "a b c")
	s.hurryBackup()
	s.named("a").run("restore", "--local", "--alone", "--yes", fmt.Sprint("--to=", moment)).want(t, 0)
	s.save("a", "restored")
	return s
}

func (s services) raiseCorrupt(name string) {
	m := s.named(name)
	conn, err := grpc.NewClient("passthrough:///"+m.address, bubble.DialOption(s.t), grpc.WithTransportCredentials(credentials.NewTLS(m.adminTLS())))
	assert.OK(s.t, err)
	defer conn.Close()
	_, err = pb.NewMaintenanceClient(conn).Alarm(await.Context(s.t), &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT})
	assert.OK(s.t, err)
}

func (m *machine) adminTLS() *tls.Config {
	pair, err := tls.LoadX509KeyPair(m.state+"/pki/admin.crt", m.state+"/pki/machine.key")
	assert.OK(m.t, err)
	c := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	c.RootCAs.AppendCertsFromPEM([]byte(read(m.t, m.state+"/pki/ca.crt")))
	return c
}

// These ways restore a server that runs. The command then asks the kernel for the server's socket, so the test needs the real network.
func TestWaysToBuriedWritesOfServices(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for name, c := range map[string]struct{ machines, members string }{
		"beside a spare": {"a b", "a"},
		"three members":  {"a b c", "a b c"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newServices(t, c.machines).bury(c.members)
			s.take("a", condition.BuriedWrites, "you need the buried writes")
			s.isWellWith("buried first", c.members)
		})
	}
}

func TestWaysThatRestoreAService(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"the backup is newer than the survivor": func(t *testing.T) {
			s := newServices(t, "a b c")
			s.systemctl("stop", "c")
			s.save("a", "later")
			s.loseData("a b")
			s.systemctl("start", "a b c")
			s.take("c", condition.NoLeader, "keelson restore --local")
			s.isWellWith("first later", "a b c")
		},
		"a pair is corrupt": func(t *testing.T) {
			s := newServices(t, "a b", "--witness", t.TempDir())
			moment := s.put("a", "first")
			s.save("a", "damaged")
			s.raiseCorrupt("a")
			s.take("b", condition.Corrupt, "a backup from before the damage", "MOMENT", fmt.Sprint(moment))
			s.isWellWith("first", "a b")
		},
	})
}

// Servers that start on their old data undo a restore, unless they reach the restored member. It does not answer while it starts.
func TestStatusWhileARestoredMemberStarts(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		s := restoredAlone(t)
		a := s.named("a")
		s.systemctl("stop", "a")
		started := make(chan error, 1)
		go func() {
			_, err := a.systemd.Systemctl(t.Context(), "start")
			started <- err
		}()
		await.Success(t, "the advice to rejoin", func(context.Context) error {
			time.Sleep(100 * time.Millisecond)
			screen := a.status().stdout
			if regexp.MustCompile(`(?i)start the server on (a, )?b`).MatchString(screen) {
				t.Fatalf("the advice would undo the restore:\n%s", screen)
			}
			if !strings.Contains(screen, "--rejoin") {
				return errors.New(screen)
			}
			return nil
		})
		assert.OK(t, <-started)
	})
}

func TestWaysOfSupersededServices(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"the restore was intended": func(t *testing.T) {
			s := restoredAlone(t)
			s.systemctl("start", "b c")
			s.take("b", condition.Superseded, "the restore was intended")
			s.take("c", condition.Superseded, "the restore was intended")
			s.isWellWith("first restored", "a b c")
		},
		"the old data is kept": func(t *testing.T) {
			s := restoredAlone(t)
			s.systemctl("start", "b c")
			s.named("b").way(condition.Superseded, "you keep the data of b", "let it rejoin") // b has learned that c waits too
			s.take("b", condition.Superseded, "you keep the data of b")
			s.isWellWith("first old", "a b c")
		},
		"the restore is given up": func(t *testing.T) {
			s := restoredAlone(t)
			s.systemctl("stop", "a")
			s.systemctl("start", "b c")
			s.put("b", "next")
			s.systemctl("start", "a")
			s.take("a", condition.Superseded, "you give up the restore")
			s.take("b", condition.BuriedWrites, "you keep the store as it is") // the backup still has the key "restored"
			s.isWellWith("first next old", "a b c")
		},
		"the outvoted restore is kept": func(t *testing.T) {
			s := restoredAlone(t)
			s.systemctl("stop", "a")
			s.systemctl("start", "b c")
			s.put("b", "next")
			s.systemctl("start", "a")
			s.take("a", condition.Superseded, "you keep the data of a")
			s.isWellWith("first restored", "a b c")
		},
	})
}

func TestWaysToTheNewerCA(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"a copy has it": func(t *testing.T) {
			s := newServices(t, "a")
			a, app := s.named("a"), t.TempDir()
			rollBack := s.image("a", "pki")
			a.here("cert", "rotate-ca").want(t, 0)
			a.here("cert", "rotate-ca", "--finish", "--force").want(t, 0)
			a.here("cert", "issue", "app", "--out", app).want(t, 0)
			copied := write(t, t.TempDir()+"/ca.pem", read(t, a.state+"/pki/"+config.PKISignerFile))
			s.save("a", "later")
			s.loseData("a")
			rollBack()
			s.systemctl("start", "a")
			hands := s.hands("a", "CA_FILE", copied)
			hands[remedy.ActionStop] = func(remedy.Step, string) {
				s.systemctl("stop", "a")
				a.setAside() // as keelson init would say
			}
			operator.Follow(t, condition.CAMissing, a.way(condition.CAMissing, "you have a copy of the newer CA"), hands)
			s.isWellWith("first later", "a")
			a.run("get", "first", "--endpoints=https://"+a.address, "--cacert="+app+"/ca.crt", "--cert="+app+"/client.crt", "--key="+app+"/client.key").want(t, 0)
		},
	})
}
