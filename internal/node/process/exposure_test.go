package process_test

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
		clients, metrics string
		asked, want      bool
	}{
		{"https", "http", false, false},
		{"unix", "http", false, false},
		{"https", "http", true, true},
		{"https", "https", false, true},
		{"http", "http", false, true},
	} {
		clients, metrics := c.clients+"://"+ports.Address(t), c.metrics+"://"+ports.Address(t)
		args := []string{"--data-dir=" + t.TempDir(), "--listen-metrics-urls=" + metrics, fmt.Sprint("--metrics-name-prefixes=", c.asked)}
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
		if c.clients != "unix" && !names(clients) {
			t.Errorf("%+v: the client port hides the prefix", c)
		}
		assert.OK(t, s.Stop())
	}
}
