package kine

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// serve runs the kine command until stop is called, or the test ends.
func serve(t *testing.T, args ...string) (c *clientv3.Client, log *testlog.Log, stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	log, done, socket := new(testlog.Log), make(chan error, 1), "unix://"+shortdir.New(t)+"/s"
	go func() {
		done <- Program{Stderr: log}.Run(ctx, append(args, "--listen-address="+socket, "--metrics-bind-address=0"))
	}()
	stop = sync.OnceFunc(func() {
		cancel()
		assert.Equal(t, <-done, nil)
	})
	t.Cleanup(stop)
	await.Success(t, "the server to start", func(context.Context) error {
		if len(done) > 0 {
			t.Fatal(log)
		}
		return log.Has("Kine available at " + socket)
	})
	return etcdtest.Client(t, clientv3.Config{Endpoints: []string{socket}}), log, stop
}

func TestVariables(t *testing.T) {
	c := ParseConfig([]string{"-endpoint", "flag"}, []string{
		"KINE_ENDPOINT=variable", "KINE_COMPACT_INTERVAL=1m", "KINE_COMPACT_MIN_RETAIN=", "KINE_EMULATED_ETCD_VERSION=", "KINE_VERSION=v1", "KINE_PORT=x", "LISTEN_ADDRESS=x",
	})
	assert.OK(t, c.parseErr)
	assert.Equal(t, fmt.Sprintf("%s %v %d %q %s", c.Endpoint, c.CompactInterval, c.CompactMinRetain, c.EmulatedETCDVersion, c.Listener), `flag 1m0s 1000 "" 0.0.0.0:2379`)
	assert.Fails(t, ParseConfig(nil, []string{"KINE_DEBUG=perhaps"}).parseErr, "KINE_DEBUG")
}

// Every duration takes days, as a flag and as a variable. A bare number is refused, as in kine.
func TestDurations(t *testing.T) {
	durations := 0
	newCommandLine().set.VisitAll(func(f *flag.Flag) {
		if _, ok := f.Value.(flag.Getter).Get().(time.Duration); !ok {
			return
		}
		durations++
		variable := "KINE_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
		for text, want := range map[string]time.Duration{"0": 0, "-1s": -time.Second, "1.5h": 90 * time.Minute, "7d": 168 * time.Hour} {
			byFlag, byVariable := newCommandLine(), newCommandLine()
			assert.OK(t, errors.Join(byFlag.parse([]string{"--" + f.Name, text}, nil), byVariable.parse(nil, []string{variable + "=" + text})))
			assert.Equal(t, byFlag.set.Lookup(f.Name).Value.String(), want.String())
			assert.Equal(t, byVariable.set.Lookup(f.Name).Value.String(), want.String())
		}
		assert.Fails(t, newCommandLine().parse([]string{"--" + f.Name, "30"}, nil), "7d")
	})
	assert.Equal(t, durations, 6)
	assert.Equal(t, ParseConfig(nil, nil).NotifyInterval, 5*time.Second)
}

func TestLogHasNoRawRPCErrors(t *testing.T) {
	var log testlog.Log
	newCommandLine().newLogger(&log).Warn("failed", "error", status.Error(codes.Unavailable, "no leader"))
	assert.OK(t, log.Has(`level=warning msg=failed error="no leader"`))
}

func TestHelpAndVersion(t *testing.T) {
	for arg, want := range map[string]string{"--help": "--s3-bucket", "help": "release", "h": "release", "-v": "kine version"} {
		var out testlog.Log
		assert.OK(t, Program{Stdout: &out}.Run(t.Context(), []string{arg}))
		assert.OK(t, out.Has(want))
	}
}

// When the command refuses an argument, it must not show the password or create a file.
func TestRefusals(t *testing.T) {
	rest := "u:SECRET@" + pg.Run(t, pg.Options{}).Address() + "/d"
	t.Chdir(t.TempDir())
	for arg, want := range map[string]string{
		"--endpoint=mysql://" + rest:                   "keelson migrate",
		"--endpoint=nats://" + rest:                    "docs/advanced/kine.md",
		"--endpoint=t4://" + rest:                      "docs/advanced/kine.md",
		"--endpoint=litestream://a":                    "Use sqlite://",
		"--endpoint=https://" + rest:                   "names an etcd",
		"--endpoint=" + rest:                           "must begin",
		"--endpoint=postgres://" + rest:                "authentication failed",
		"--endpoint=postgres://%" + rest:               "escaped",
		"--endpoint=postgres://" + rest + "?sslmode=x": "URL",
		"---endpoint=postgres://" + rest:               "flag",
		"--endpoint postgres://" + rest:                "flag", // flag and value in one argument, as after a mistake in YAML
		"postgres://" + rest:                           "only flags",
		"--endpoint=sqlite://?a":                       "no path",
		"--endpoint=sqlite://file://h/a":               "absolute path",
		"--unknown":                                    "unknown",
		"--sync=off":                                   "strict or relaxed",
		"--log-format=xml":                             "plain or json",
		"--compact-interval-jitter=101":                "between 0 and 100",
		"--trusted-ca-file=a":                          "--server-cert-file",
		"--listen-address=unixs://s":                   "needs a certificate",
		"--listen-address=1":                           "host:port",
		"--metrics-bind-address=1":                     "--metrics-bind-address",
	} {
		var log testlog.Log
		err := Program{Stderr: &log}.Run(await.Context(t), []string{"--listen-address=unix://s", "--metrics-bind-address=0", "--debug", arg})
		assert.Fails(t, err, want)
		if left, _ := os.ReadDir("."); len(left) > 0 || strings.Contains(fmt.Sprint(err, &log), "SECRET") {
			t.Errorf("%s: files %v, error %v", arg, left, err)
			assert.OK(t, os.RemoveAll("db"))
		}
	}
}

func TestDefaultFileAndIgnoredFlags(t *testing.T) {
	t.Chdir(t.TempDir())
	c, log, _ := serve(t, "--s3-secret-key=SECRET", "--ca-file=a", "--key-file=", "--log-format=json", "--emulated-etcd-version=3.5.99", "--watch-progress-notify-interval=100ms")
	assert.OK(t, log.Has(`"severity":"warning","message":"these flags have no effect in Keelson","flags":"--ca-file --s3-secret-key"`))
	assert.Fails(t, log.Has("SECRET"), "lacks")
	_, err := os.Stat("db/state.db.keelson")
	assert.OK(t, err)
	status, err := c.Status(await.Context(t), c.Endpoints()[0])
	assert.OK(t, err)
	assert.Equal(t, status.Version, "3.5.99")
	etcdtest.Create(t, c, "/large", strings.Repeat("x", 2_000_000))
	r := <-c.Watch(await.Context(t), "/a", clientv3.WithProgressNotify())
	assert.Equal(t, r.IsProgressNotify(), true)
}

func TestReleaseWhileServing(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		c, log, stop := serve(t, "--endpoint", d.Endpoint(), "--debug")
		release := func() error {
			return Program{Stdout: log, Stderr: log}.Run(await.Context(t), []string{"release", "--endpoint", d.Endpoint()})
		}
		assert.Fails(t, release(), "release kine's table")
		etcdtest.Create(t, c, "/a", "v")
		stop()
		assert.OK(t, release())
		assert.OK(t, log.Has("Keelson's data is kept in"))
		if u, _ := url.Parse(d.URL); u.User != nil {
			password, _ := u.User.Password()
			assert.Fails(t, log.Has(password), "lacks")
			assert.Fails(t, log.Has(u.User.String()), "lacks")
		}
	})
}

func TestCreatesTheDatabase(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	c, _, _ := serve(t, "--endpoint", s.URL(""), "--datastore-max-open-connections=1", "--datastore-max-idle-connections=1")
	etcdtest.Create(t, c, "/a", "v")
	assert.Equal(t, kinetest.Database{URL: s.URL("kubernetes")}.Rows(t), "")
}

func TestCompaction(t *testing.T) {
	c, _, _ := serve(t, "--endpoint=memory://", "--compact-interval=50ms", "--compact-min-retain=5")
	var rev int64
	for i := range 20 {
		rev = etcdtest.Create(t, c, fmt.Sprint(i), "v")
	}
	await.Success(t, "the compaction", func(ctx context.Context) error {
		_, err := c.Get(ctx, "0", clientv3.WithRev(rev-6))
		if err == nil {
			return errors.New("the history is not compacted")
		}
		assert.Fails(t, err, "compacted")
		return nil
	})
	_, err := c.Get(t.Context(), "0", clientv3.WithRev(rev-5))
	assert.OK(t, err)
}

// kine has no JSON API, which any web page could call on a loopback address. Its metrics, which anybody can read, name no keys.
func TestShowsNoKeysOverHTTP(t *testing.T) {
	clients, metrics, log, done := ports.Address(t), ports.Address(t), new(testlog.Log), make(chan error, 1)
	go func() {
		done <- Program{Stderr: log}.Run(t.Context(), []string{"--endpoint=memory://", "--listen-address=" + clients, "--metrics-bind-address=" + metrics})
	}()
	t.Cleanup(func() { assert.OK(t, <-done) })
	await.Success(t, "the server to start", func(context.Context) error { return log.Has("Kine available at") })
	etcdtest.Create(t, etcdtest.Client(t, clientv3.Config{Endpoints: []string{clients}}), "tenant/k", "v")
	read := func(resp *http.Response, err error) string {
		assert.OK(t, err)
		body, err := io.ReadAll(resp.Body)
		assert.OK(t, errors.Join(err, resp.Body.Close()))
		return resp.Status + "\n" + string(body)
	}
	if got := read(http.Post("http://"+clients+"/v3/kv/range", "text/plain", strings.NewReader(`{"key": "dGVuYW50L2s="}`))); !strings.HasPrefix(got, "404") {
		t.Errorf("a JSON request gets %s", got)
	}
	for port, address := range map[string]string{"client": clients, "metrics": metrics} {
		got := read(http.Get("http://" + address + "/metrics"))
		if strings.Contains(got, "tenant") || !strings.Contains(got, `keelson_prefix_keys{prefix="all"`) {
			t.Errorf("the metrics on the %s port name the prefix, or lack the total", port)
		}
	}
}
