package setupcmd

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/cmd/cli/command"
	platform "github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// site has the machines of one test. Its clock can be set ahead.
type site struct {
	t        *testing.T
	system   platform.Machine
	ahead    atomic.Int64
	settings string // for all machines
	made     int
	named    map[string]*certServer // the newest machine of each name
}

func newSite(t *testing.T, settings string) *site {
	s := &site{t: t, system: bubble.Machine(t), settings: settings, named: map[string]*certServer{}}
	s.system.Clock = s
	return s
}

func (s *site) Now() time.Time { return time.Now().Add(time.Duration(s.ahead.Load())) }

type certServer struct {
	*site
	pki.Self
	dir     string
	log     *testlog.Log
	running atomic.Pointer[server.Process]
	stop    func()
}

// thisMachine makes the settings of a server on the network of a bubble.
func (s *site) machine(name string) *certServer {
	s.made++
	url := func(port int) string { return fmt.Sprintf("https://127.0.0.1:%d", port+10*s.made) }
	return s.machineAt(name, trust.Address{ClientURL: url(2379), PeerURL: url(2380)})
}

func (s *site) machineAt(name string, at trust.Address) *certServer {
	m := &certServer{site: s, Self: pki.Self{Name: name, Address: at}, dir: s.t.TempDir(), stop: func() {}}
	s.named[name] = m
	m.configure()
	s.t.Cleanup(func() {
		if m.stop(); s.t.Failed() && m.log != nil {
			s.t.Logf("the log of %s:\n%s", name, m.log)
		}
	})
	return m
}

func (m *certServer) configure() {
	text := fmt.Sprintf("name: %s\npki-dir: %s\nlisten-client-urls: %s\nadvertise-client-urls: %[3]s\nbcrypt-cost: 4\ndata-dir: %s\n%s\n",
		m.Name, m.path("pki"), m.ClientURL, m.path("data"), m.settings)
	if m.PeerURL != "" {
		text += "initial-advertise-peer-urls: " + m.PeerURL
	}
	assert.OK(m.t, os.WriteFile(m.path("keelson.yaml"), []byte(text), 0o600))
}

func (m *certServer) path(names ...string) string {
	return filepath.Join(m.dir, filepath.Join(names...))
}

func (m *certServer) start() *certServer {
	m.t.Helper()
	opts, _, err := config.Load(config.Input{Machine: m.system, Args: []string{"--config-file", m.path("keelson.yaml")}})
	assert.OK(m.t, err)
	m.log = new(testlog.Log)
	host := server.Environment{Logger: m.log.Logger()}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		p, err := server.Open(ctx, opts, host)
		for p != nil {
			last := p
			m.running.Store(p)
			ended := p.Run(ctx)
			m.running.Store(nil)
			p, err = p.Next(ctx, ended)
			err = errors.Join(err, last.Close())
		}
		host.Logger.Info("the server has exited", "error", err)
	}()
	m.stop = func() { cancel(); <-done }
	return m
}

func (m *certServer) found() *certServer {
	m.t.Helper()
	assert.OK(m.t, pki.Founder{Dir: m.path("pki"), Self: m.Self, Machine: m.system}.Found(m.t.Context()))
	m.start().awaitVoters(m.Name)
	return m
}

func (m *certServer) run(c *command.Command, args ...string) (string, error) {
	var out strings.Builder
	p := &command.Program{Stdout: &out, Stderr: new(strings.Builder), Machine: m.system}
	err := c.Run(m.t.Context(), p, append(args, "--dir", m.dir))
	return out.String(), err
}

func (m *certServer) must(c *command.Command, args ...string) string {
	m.t.Helper()
	out, err := m.run(c, args...)
	if err != nil {
		m.t.Fatalf("%s %q on %s: %v\n%s", c.Name, args, m.Name, err, out)
	}
	return out
}

func (m *certServer) invite() trust.Token {
	m.t.Helper()
	return nodetest.Must[trust.Token](m.t)(trust.ParseToken(m.must(MemberInvite)))
}

func (m *certServer) newcomer(token trust.Token) pki.Newcomer {
	return pki.Newcomer{Dir: m.path("pki"), Self: m.Self, Token: token, Machine: m.system}
}

// join enrolls the machine, and starts it.
func (m *certServer) join(member *certServer) pki.Outlook {
	m.t.Helper()
	n := m.newcomer(member.invite())
	_, _, err := n.Claim(m.t.Context())
	assert.OK(m.t, err)
	outlook, err := n.Enroll(m.t.Context())
	assert.OK(m.t, err)
	m.start()
	return outlook
}

func (s *site) three() (a, b, c *certServer) {
	a, b, c = s.machine("a").found(), s.machine("b"), s.machine("c")
	b.join(a)
	c.join(a)
	for _, m := range []*certServer{a, b, c} {
		m.awaitVoters("a b c")
	}
	return a, b, c
}

func (m *certServer) awaitVoters(names string) {
	m.t.Helper()
	await.Success(m.t, m.Name+" serves with the voters "+names, func(context.Context) error {
		p := m.running.Load()
		if p == nil {
			return errors.New("it has no store")
		}
		var got []string
		for _, x := range p.Store().Group.Members() {
			got = append(got, map[bool]string{true: "learner "}[x.IsLearner]+x.Name)
		}
		select {
		case <-p.Store().Ready():
		default:
			return errors.New("it is not ready")
		}
		if slices.Sort(got); strings.Join(got, " ") != names || !p.Store().Group.HasLeader() {
			return fmt.Errorf("it has %q, or no leader", got)
		}
		return nil
	})
}

func (m *certServer) awaitLog(text string) {
	m.t.Helper()
	await.Success(m.t, "the log of "+m.Name, func(context.Context) error { return m.log.Has(text) })
}

// condition returns the text of a condition, or "".
func (m *certServer) condition(name condition.Name) string { return m.find(name).Text }

func (m *certServer) find(name condition.Name) condition.Condition {
	list := m.running.Load().Conditions()
	list.Refresh(m.t.Context())
	for _, c := range list.All() {
		if c.Name == name {
			return c
		}
	}
	return condition.Condition{}
}

// follow carries out one way of a condition's plan, and waits for the end of the condition. It returns the clients that have got new files.
func (m *certServer) follow(name condition.Name, way int, more operator.Hands) (clients map[string]*tls.Config) {
	m.t.Helper()
	plan := m.find(name).Plan
	if way >= len(plan) {
		m.t.Fatalf("%s has no way %d: %v", name, way, plan)
	}
	clients = map[string]*tls.Config{}
	var dir string
	hands := operator.Hands{
		remedy.ActionRun: func(step remedy.Step, _ string) {
			words := slices.Clone(step.Words)
			if i := slices.Index(words, "--out"); i >= 0 {
				dir = m.t.TempDir()
				words[i+1] = dir
			}
			m.paste(words)
		},
		remedy.ActionRedirect: func(step remedy.Step, _ string) {
			clients[step.Target] = m.clientIn(dir)
			assert.OK(m.t, m.try(clients[step.Target]))
		},
		remedy.ActionStart: func(_ remedy.Step, machine string) {
			if m.named[machine].running.Load() != nil {
				m.t.Fatalf("the plan says to start %s, which runs", machine)
			}
			m.named[machine].start()
		},
		remedy.ActionRestart: func(_ remedy.Step, machine string) {
			m.named[machine].stop()
			m.named[machine].start().awaitVoters(machine)
		},
		remedy.ActionMoveAway: func(step remedy.Step, _ string) {
			assert.OK(m.t, os.Rename(step.Target, filepath.Join(m.t.TempDir(), "away")))
		},
	}
	maps.Copy(hands, more)
	operator.Follow(m.t, name, plan[way], hands)
	await.Until(m.t, "the end of "+string(name), func() bool { return m.condition(name) == "" })
	return clients
}

// findsOut is for a condition that has no sure way. It repairs the fault by hand, and waits for the end of the condition.
func (m *certServer) findsOut(name condition.Name, repair func()) {
	m.t.Helper()
	operator.Follow(m.t, name, m.find(name).Advice()[0], operator.Hands{remedy.ActionQuote: func(remedy.Step, string) { repair() }})
	await.Until(m.t, "the end of "+string(name), func() bool { return m.condition(name) == "" })
}

// renews gives a client a certificate of the newest CA, and lets it connect.
func (m *certServer) renews(client string) {
	m.t.Helper()
	files := m.issue(client, m.t.TempDir())
	await.Success(m.t, "a client of the new CA", func(context.Context) error { return m.try(files) })
}

// paste runs a command of a plan as it is.
func (s *site) paste(words []string) {
	s.t.Helper()
	commands := map[string]*command.Command{"issue": CertIssue, "revoke": CertRevoke, "rotate-ca": CertRotateCA}
	var out strings.Builder
	if err := commands[words[2]].Run(s.t.Context(), &command.Program{Stdout: &out, Stderr: &out, Machine: s.system}, words[3:]); err != nil {
		s.t.Fatalf("%q: %v\n%s", words, err, &out)
	}
}

// issue returns a client's configuration. Like etcd's client, it reads the CA once, and the certificate for each connection.
func (m *certServer) issue(name, dir string, args ...string) *tls.Config {
	m.t.Helper()
	m.must(CertIssue, append(args, name, "--out", dir)...)
	return m.clientIn(dir)
}

func (m *certServer) clientIn(dir string) *tls.Config {
	c := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1"}
	assert.OK(m.t, pemfile.AddAuthorities(c.RootCAs, filepath.Join(dir, "ca.crt"), x509.ExtKeyUsageServerAuth))
	c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		pair, err := pemfile.LoadKeyPair(filepath.Join(dir, "client.crt"), filepath.Join(dir, "client.key"))
		return &pair, err
	}
	return c
}

func (s *site) connect(url string, c *tls.Config) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+strings.TrimPrefix(url, "https://"), grpc.WithTransportCredentials(credentials.NewTLS(c)), bubble.DialOption(s.t))
	assert.OK(s.t, err)
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

func put(ctx context.Context, conn *grpc.ClientConn) error {
	_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	return err
}

// try writes on a new connection.
func (m *certServer) try(c *tls.Config) error {
	conn := m.connect(m.ClientURL, c)
	defer conn.Close()
	return put(m.t.Context(), conn)
}

// watch opens a watch. The channel is closed when that ends.
func (m *certServer) watch(c *tls.Config) <-chan struct{} {
	m.t.Helper()
	stream, err := pb.NewWatchClient(m.connect(m.ClientURL, c)).Watch(m.t.Context())
	assert.OK(m.t, err)
	assert.OK(m.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("idle")}}}))
	_, err = stream.Recv()
	assert.OK(m.t, err)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = stream.Recv()
	}()
	return ended
}

func contains(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Fatalf("%q is missing in:\n%s", part, text)
		}
	}
}

// beginEmpty starts a stopped server without its data, as after keelson init --empty.
func (m *certServer) beginEmpty() *certServer {
	assert.OK(m.t, os.RemoveAll(m.path("data")))
	assert.OK(m.t, pki.AllowBeginning(m.path("pki")))
	return m.start()
}
