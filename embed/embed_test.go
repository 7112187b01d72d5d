package embed_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"syscall"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func start(t *testing.T, c embed.Config) (*embed.Server, *clientv3.Client) {
	t.Helper()
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	s, err := embed.Start(t.Context(), c)
	assert.OK(t, err)
	t.Cleanup(func() { stop(t, s) })
	return s, etcdtest.Client(t, s.ClientConfig())
}

// stop closes the server and waits until the server has stopped. The first Close may time out on a slow machine, so that error is
// ignored.
func stop(t *testing.T, s *embed.Server) {
	_ = s.Close()
	<-s.Done()
	assert.OK(t, s.Close())
}

// listeners counts the listening sockets of this process.
func listeners() (n int) {
	for fd := range 1024 {
		if on, _ := syscall.GetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_ACCEPTCONN); on == 1 {
			n++
		}
	}
	return n
}

func globals() string {
	gc, flags := debug.SetGCPercent(100), 0
	debug.SetGCPercent(gc)
	flag.VisitAll(func(*flag.Flag) { flags++ })
	metrics, _ := prometheus.DefaultGatherer.Gather()
	umask := syscall.Umask(0o022)
	syscall.Umask(umask)
	return fmt.Sprint(gc, flags, umask, len(metrics), runtime.GOMAXPROCS(0), debug.SetMemoryLimit(-1), signal.Ignored(syscall.SIGHUP), signal.Ignored(syscall.SIGPIPE))
}

func TestLifeCycle(t *testing.T) {
	for name, config := range map[string]embed.Config{
		"dir":      {Dir: shortdir.New(t) + "/new/db"},
		"long dir": {Dir: shortdir.New(t) + "/" + strings.Repeat("d", 110)},
		"odd dir":  {Dir: shortdir.New(t) + "/a b?c#d%"},
		"postgres": {Postgres: pg.Run(t, pg.Options{}).URL("postgres")},
		"memory":   {Memory: true},
		"port 0":   {Memory: true, Listen: "127.0.0.1:0"},
	} {
		t.Run(name, func(t *testing.T) {
			scratch := shortdir.New(t)
			t.Chdir(scratch)
			t.Setenv("TMPDIR", scratch)
			log, stray, registry := new(testlog.Log), new(testlog.Log), prometheus.NewPedanticRegistry()
			defer slog.SetDefault(slog.Default())
			slog.SetDefault(stray.Logger())
			config.Logger, config.Metrics = log.Logger(), registry
			before, sockets, goroutines := globals(), listeners(), runtime.NumGoroutine()

			s, c := start(t, config)
			watch := c.Watch(await.Context(t), "/a", clientv3.WithRev(etcdtest.Create(t, c, "/a", "v")))
			assert.Equal(t, len((<-watch).Events), 1)
			_, err := c.MemberAdd(await.Context(t), []string{"http://" + ports.Address(t)})
			assert.Fails(t, err, "member")
			assert.Equal(t, listeners(), sockets+1)
			assert.Equal(t, globals(), before)
			await.Success(t, "the log to say that the server is ready", func(context.Context) error { return log.Has("ready to serve") })
			metrics, err := registry.Gather()
			assert.OK(t, err)
			assert.Equal(t, strings.Contains(fmt.Sprint(metrics), "etcd_mvcc_put_total"), true)

			stop(t, s) // the server must stop although a watch is still open
			c.Close()
			metrics, _ = registry.Gather()
			left, _ := os.ReadDir(scratch)
			assert.Equal(t, len(metrics), 0)
			assert.Equal(t, fmt.Sprint(left), "[]")
			assert.Equal(t, listeners(), sockets)
			assert.Equal(t, stray.String(), "")
			stacks := make([]byte, 1<<16)
			await.Success(t, "the server's goroutines to end", func(context.Context) error {
				if runtime.NumGoroutine() > goroutines {
					return fmt.Errorf("goroutines are left:\n%s", stacks[:runtime.Stack(stacks, true)])
				}
				return nil
			})

			_, c = start(t, config)
			assert.Equal(t, etcdtest.Get(t, c, "/a") == "v", !config.Memory)
			assert.Equal(t, etcdtest.Create(t, c, "/low", "v") < 100, true)
		})
	}
}

func TestSeveralServers(t *testing.T) {
	registry := prometheus.NewRegistry()
	config := embed.Config{Memory: true, Logger: slog.New(slog.DiscardHandler)}
	for _, name := range []string{"a", "b", "c"} {
		config.Metrics = prometheus.WrapRegistererWith(prometheus.Labels{"store": name}, registry)
		_, c := start(t, config)
		assert.Equal(t, etcdtest.Create(t, c, "/a", name), 2)
	}
	sockets := listeners()
	_, err := embed.Start(t.Context(), config)
	assert.Fails(t, err, "register the metrics")
	assert.Equal(t, listeners(), sockets)
	_, err = registry.Gather()
	assert.OK(t, err)
}

func TestContextEndsTheServer(t *testing.T) {
	config := embed.Config{Dir: shortdir.New(t), Metrics: prometheus.DefaultRegisterer, Logger: slog.New(slog.DiscardHandler)}
	ctx, cancel := context.WithCancel(t.Context())
	s, err := embed.Start(ctx, config)
	cancel()
	assert.OK(t, err)
	_, c := start(t, config) // start a second server while the first one may still be stopping
	<-s.Done()
	etcdtest.Create(t, c, "/a", "v")
	_, err = embed.Start(ctx, config)
	assert.Equal(t, errors.Is(err, context.Canceled), true)
}

func TestTakesOverKine(t *testing.T) {
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		d.Fill(t, 3)
		for i := range int64(2) {
			s, c := start(t, embed.Config{Dir: strings.TrimSuffix(d.File, "state.db"), Postgres: d.URL})
			assert.Equal(t, etcdtest.Get(t, c, "/3"), "v")
			assert.Equal(t, etcdtest.Create(t, c, fmt.Sprint("/new", i), strings.Repeat("x", 1_800_000)), 5+i) // kine takes that much
			stop(t, s)
		}
		// If it is unclear which store to use, Start must fail. It must not serve an empty store.
		c, refusal := embed.Config{Postgres: d.URL + "&search_path=a"}, "--datastore-name"
		if d.File != "" {
			c, refusal = embed.Config{Dir: filepath.Dir(d.File)}, "two stores"
			assert.OK(t, os.CopyFS(c.Dir, os.DirFS(d.File+".keelson")))
		}
		_, err := embed.Start(await.Context(t), c)
		assert.Fails(t, err, refusal)
	})
}

func TestTLS(t *testing.T) {
	cert, key := kinetest.Certificate(t)
	for _, address := range []string{"", "127.0.0.1:0"} {
		s, c := start(t, embed.Config{Memory: true, Listen: address, TLS: embed.TLS{CertFile: cert, KeyFile: key, CAFile: cert, ClientCertFile: cert, ClientKeyFile: key}})
		etcdtest.Create(t, c, "/a", "v")
		if config := s.ClientConfig(); address != "" {
			config.TLS.Certificates, config.TLS.GetClientCertificate = nil, nil
			_, err := (&http.Client{Transport: &http.Transport{TLSClientConfig: config.TLS}}).Get(config.Endpoints[0] + "/version")
			assert.Fails(t, err, "https://")
		}
	}
}

func TestBadConfigs(t *testing.T) {
	t.Chdir(t.TempDir())
	cert, _ := kinetest.Certificate(t)
	d := kinetest.File(t)
	d.Fill(t, 1)
	dir, peer := filepath.Dir(d.File), "http://"+ports.Address(t)
	for _, c := range []struct {
		embed.Config
		want string
	}{
		{embed.Config{}, "exactly one"},
		{embed.Config{Dir: dir, Memory: true}, "exactly one"},
		{embed.Config{Dir: dir, Postgres: "x"}, "exactly one"},
		{embed.Config{Postgres: "postgres://u:SECRET@%/d"}, "URL"},
		{embed.Config{Postgres: "memory:", Flags: []string{"--datastore-name=a"}}, "postgres://"},
		{embed.Config{Dir: dir, Listen: "1"}, "host:port"},
		{embed.Config{Dir: dir, Listen: "unix://" + strings.Repeat("s", 108)}, "107 bytes"},
		{embed.Config{Dir: dir, TLS: embed.TLS{CAFile: cert}}, "TLS needs"},
		{embed.Config{Dir: dir, Flags: []string{"--unknown"}}, "unknown"},
		{embed.Config{Dir: dir, Flags: []string{"--data-dir=a"}}, "not in Flags"},
		{embed.Config{Dir: dir, Flags: []string{"--initial-root-password-file=" + cert}}, "has no password"},
		{embed.Config{Dir: dir, Flags: []string{"--initial-advertise-peer-urls=" + peer, "--initial-cluster=default=" + peer + ",b=http://" + ports.Address(t)}}, "other members"},
		{embed.Config{Dir: dir, Flags: []string{"--peers=default=" + peer}}, "remove --peers"},
		{embed.Config{Dir: dir, Flags: []string{"--standby-of=" + peer}}, "cannot be a standby"},
		{embed.Config{Dir: dir, Flags: []string{"--initial-size=1"}}, "without --peers"},
		{embed.Config{Dir: dir, Flags: []string{"--backup-schedule=1h", "--backup-to=s3://backups", "--backup-s3-endpoint=" + peer}}, "S3"},
		{embed.Config{Dir: dir, TLS: embed.TLS{CAFile: cert, CertFile: cert, KeyFile: "missing"}}, "missing"},
	} {
		_, err := embed.Start(await.Context(t), c.Config)
		assert.Fails(t, err, c.want)
		assert.Equal(t, strings.Contains(fmt.Sprint(err), "SECRET"), false)
		d.Query(t, "UPDATE kine SET lease = 0") // kine's table must still be writable
	}
}
