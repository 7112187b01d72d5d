package server_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func TestWeakerMetricsPortNamesNoPrefix(t *testing.T) {
	ca := testcert.Root("ca")
	own, file := ca.Server("own", testcert.Hosts("127.0.0.1"), testcert.BothUses), filepath.Join(t.TempDir(), "pem")
	assert.OK(t, os.WriteFile(file, []byte(own.PEM()+own.KeyPEM()+ca.PEM()), 0o600))
	secure := &tls.Config{RootCAs: ca.Pool(), Certificates: []tls.Certificate{own.TLS()}}
	web := http.Client{Transport: &http.Transport{TLSClientConfig: secure, DisableKeepAlives: true}}
	names := func(url string) bool {
		resp := nt.Must[*http.Response](t)(web.Get(url + "/metrics"))
		defer resp.Body.Close()
		page := string(nt.Must[[]byte](t)(io.ReadAll(resp.Body)))
		named, hidden := strings.Contains(page, "tenant/"), strings.Contains(page, `keelson_prefix_keys{prefix="all",resource=""} 1`)
		if named == hidden {
			t.Fatalf("%s must have either the prefix or the total:\n%s", url, page)
		}
		return named
	}
	for _, c := range []struct {
		clients, metrics     string
		gateway, asked, want bool
	}{
		{"https", "http", true, false, false},
		{"unix", "http", true, false, false},
		{"https", "http", true, true, true},
		{"https", "https", true, false, true},
		{"http", "http", true, false, true},
		{"https", "https", false, false, true},
		{"http", "http", false, false, false}, // a web page can read the metrics, but no key
		{"http", "http", false, true, true},
	} {
		clients, metrics := c.clients+"://"+ports.Address(t), c.metrics+"://"+ports.Address(t)
		args := []string{"--data-dir=" + t.TempDir(), "--listen-metrics-urls=" + metrics, fmt.Sprint("--metrics-name-prefixes=", c.asked)}
		args = append(args, fmt.Sprint("--enable-grpc-gateway=", c.gateway))
		var client clientv3.Config
		switch c.clients {
		case "unix":
			clients = "unix://" + shortdir.New(t) + "/s"
		case "https":
			args, client.TLS = append(args, "--cert-file="+file, "--key-file="+file, "--trusted-ca-file="+file), secure
		}
		o, _, err := config.Load(config.Input{Args: append(args, "--listen-client-urls="+clients, "--advertise-client-urls="+clients)})
		assert.OK(t, err)
		s := nt.Begin(t, o)
		s.Ready(t)
		client.Endpoints = []string{clients}
		etcdtest.Create(t, etcdtest.Client(t, client), "tenant/k", "v")
		if got := names(metrics); got != c.want {
			t.Errorf("%+v: the metrics port names the prefix: %v", c, got)
		}
		if want := c.want || c.gateway; c.clients != "unix" && names(clients) != want {
			t.Errorf("%+v: the client port names the prefix: %v", c, !want)
		}
		assert.OK(t, s.Stop())
	}
}
