package guide

import (
	"testing"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

// pki makes the certificates that kubeadm has under pki/etcd.
func pki(t *testing.T, dir string) {
	t.Helper()
	d, hosts := testcert.NewDir(t, dir), []string{"localhost", "127.0.0.1"}
	d.Issue("server", hosts...)
	d.Issue("peer", hosts...)
	d.Save("healthcheck-client", d.CA.Client("healthcheck-client", testcert.Hosts(hosts...)))
}
