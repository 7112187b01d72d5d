package kine

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/embed/kine/tls"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func TestEveryFlagOfKine(t *testing.T) {
	help, ours := spawn(t, launch.Binary(t, "kine"), "--help"), link(t)
	help.exits(0, "GLOBAL OPTIONS")
	flags := regexp.MustCompile(`(?m)^ +--([a-z0-9-]+)( value)? .*?(?:\[\$(\w+)\])?$`).FindAllStringSubmatch(help.Output(), -1)
	assert.Equal(t, len(flags), strings.Count(help.Output(), "\n   --")-2) // the pattern must match all flags except --help and --version
	var args []string
	for _, f := range flags {
		if args = append(args, "--"+f[1]); f[2] != "" {
			args = append(args, "0")
		}
		if strings.HasPrefix(f[3], "KINE_") { // Keelson derives the environment variable's name from the flag's name
			assert.Equal(t, f[3], "KINE_"+strings.ToUpper(strings.ReplaceAll(f[1], "-", "_")))
		}
	}
	spawn(t, ours, append(args, "--log-format=json", "--version")...).exits(0, "keelson")
}

func checkMetrics(t *testing.T, address string, transport *http.Transport) {
	r, err := (&http.Client{Transport: transport, Timeout: time.Minute}).Get(address + "/metrics")
	assert.OK(t, err)
	defer r.Body.Close()
	var body testlog.Log
	_, err = io.Copy(&body, r.Body)
	assert.OK(t, errors.Join(err, body.Has("etcd_mvcc_put_total"), body.Has("go_goroutines")))
}

// replace runs a command line with kine, kills kine, and runs the same line with Keelson.
func replace(t *testing.T, line, socket string) (p *process) {
	p = spawn(t, launch.Binary(t, "kine"), strings.Fields(line)...)
	p.socket = socket
	etcdtest.Create(t, p.client(), "/old", "v")
	p.signal(syscall.SIGKILL)
	p = spawn(t, link(t), strings.Fields(line)...)
	p.socket = socket
	assert.Equal(t, etcdtest.Get(t, p.client(), "/old"), "v")
	return p
}

// TestK0s replaces kine with Keelson, using the command lines from k0s' pkg/component/controller/kine.go.
func TestK0s(t *testing.T) {
	for _, endpoint := range []string{"sqlite://file:DIR/state.db?mode=rwc&_journal=WAL", "sqlite://DIR/state.db?more=rwc&_journal=WAL&cache=shared"} {
		dir, metrics := shortdir.New(t), ports.Address(t)
		line := "--endpoint=" + endpoint + " --listen-address=unix://DIR/kine.sock:2379 --metrics-bind-address=" + metrics + " --compact-interval=0"
		p := replace(t, strings.ReplaceAll(line, "DIR", dir), "unix:"+dir+"/kine.sock:2379")
		c := p.client()
		lease, err := c.Grant(await.Context(t), 64)
		assert.OK(t, err)
		etcdtest.Create(t, c, "/k0s-health-check", "value", clientv3.WithLease(lease.ID))
		assert.Equal(t, etcdtest.Get(t, c, "/k0s-health-check"), "value")
		checkMetrics(t, "http://"+metrics, &http.Transport{})
		p.signal(syscall.SIGTERM).exits(0, "")
	}
}

// TestKamaji replaces kine with Keelson, using the command line from Kamaji's internal/builders/controlplane/deployment.go.
func TestKamaji(t *testing.T) {
	t.Parallel()
	s := pg.Run(t, pg.Options{TLS: true})
	_, err := s.Query(t.Context(), "CREATE ROLE tenant LOGIN PASSWORD 'SECRET'; CREATE DATABASE tenant OWNER tenant;")
	assert.OK(t, err)
	replica := func(path string) *process {
		socket, files := "unix://"+shortdir.New(t)+"/kine", s.TLSFiles()
		p := spawn(t, path, "--listen-address="+socket, "--endpoint=postgres://tenant:SECRET@"+s.Address()+"/tenant",
			"--ca-file="+files.CA, "--cert-file="+files.Cert, "--key-file="+files.Key)
		p.socket = socket
		return p
	}
	kine := replica(launch.Binary(t, "kine"))
	rev := etcdtest.Create(t, kine.client(), "/0", "v")
	kine.signal(syscall.SIGKILL)
	var logs string
	for i, p := range []*process{replica(link(t)), replica(link(t)), replica(link(t))} {
		assert.Equal(t, etcdtest.Get(t, p.client(), fmt.Sprint("/", i)), "v")
		assert.Equal(t, etcdtest.Create(t, p.client(), fmt.Sprint("/", i+1), "v"), rev+int64(i)+1)
		logs += p.Output()
	}
	assert.Equal(t, strings.Count(logs, "is copied"), 1)
	assert.Equal(t, strings.Count(logs, "SECRET"), 0)
	assert.OK(t, s.Await(await.Context(t), "SELECT bool_and(client_dn IS NOT NULL) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE usename = 'tenant'", "t"))
}

// TestVCluster replaces kine with Keelson, using the command lines from vCluster's pkg/k8s/k8s.go.
func TestVCluster(t *testing.T) {
	const line = "--endpoint=sqlite://DIR/state.db?_journal=WAL&cache=shared&_busy_timeout=30000&_txlock=immediate --metrics-bind-address=0 --listen-address=unix://DIR/kine.sock"
	for _, more := range []string{"", " --ca-file= --key-file= --cert-file="} {
		dir := shortdir.New(t)
		p := replace(t, strings.ReplaceAll(line, "DIR", dir)+more, "unix://"+dir+"/kine.sock")
		r, err := p.client().MemberList(await.Context(t))
		assert.OK(t, err)
		assert.Equal(t, fmt.Sprint(len(r.Members), r.Members[0].ClientURLs), "1 ["+p.socket+"]")
		p.signal(syscall.SIGINT).exits(0, "")
	}
}

func TestTLSAndMetrics(t *testing.T) {
	cert, key := kinetest.Certificate(t)
	known, err := tls.Config{CAFile: cert, CertFile: cert, KeyFile: key}.ClientConfig()
	assert.OK(t, err)
	anonymous, err := tls.Config{CAFile: cert}.ClientConfig()
	assert.OK(t, err)
	for scheme, ignore := range map[string]string{"https://": "false", "http://": "true"} {
		address, metrics := ports.Address(t), ports.Address(t)
		spawn(t, link(t), "--listen-address="+address, "--metrics-bind-address="+metrics, "--metrics-ignore-tls-config="+ignore,
			"--server-cert-file="+cert, "--server-key-file="+key, "--trusted-ca-file="+cert).await(ready + " https://" + address)
		etcdtest.Create(t, etcdtest.Client(t, clientv3.Config{Endpoints: []string{address}, TLS: known}), "/a", "v")
		transport := &http.Transport{TLSClientConfig: anonymous}
		checkMetrics(t, scheme+metrics, transport)
		if r, err := (&http.Client{Transport: transport}).Get(scheme + address + "/version"); err == nil && r.StatusCode == http.StatusOK {
			t.Errorf("%s serves a client without a certificate", scheme)
		}
	}
}
