package pastcmd

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/timemachine"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const atWarning = `
WARNING: Never start a controller manager, a scheduler, an operator or a kubelet on this endpoint. They would treat
this old state as current, and act on real infrastructure: on volumes, load balancers, DNS records and containers.

Stop with Ctrl-C.
`

// guide returns the text that says what is served, and how to use it. It writes the files that the text names.
func (c *atCommand) guide(title string, m *timemachine.Machine) (string, error) {
	if err := writeKubeFiles(c.server.Dir); err != nil {
		return "", fmt.Errorf("write the files for a kube-apiserver: %w", err)
	}
	var b strings.Builder
	ix, urls, a := m.Store().Data.Index(), m.ClientURLs(), m.Access
	fmt.Fprintf(&b, "Serving %s: %s.\n", title, units.Count(ix.Keys(), "key"))
	fmt.Fprintf(&b, "It listens on %s.\n", printable.Name(strings.Join(c.listening(m), " and ")))
	fmt.Fprintf(&b, "Leases do not expire. Up to %s of writes are accepted, and discarded when you stop the command.\n", display.Bytes(c.server.Quota))
	switch {
	case a.Login:
		b.WriteString("Clients must log in, with the users and passwords of that moment.\n")
	case a.Lifted:
		b.WriteString("The store had authentication on. Here no login is needed, because only you can connect.\n")
	}
	if len(a.Open) > 0 {
		fmt.Fprintf(&b, "WARNING: Every user of this machine can read everything at %s.\n", strings.Join(a.Open, " and "))
	}
	if len(a.Plain) > 0 {
		fmt.Fprintf(&b, "WARNING: Passwords and data cross the network without TLS at %s.\n", strings.Join(a.Plain, " and "))
	}
	etcdctl, kube, hint := c.clientFlags(urls[0], a.Login)
	fmt.Fprintf(&b, "%s\nFor etcdctl:\n\n  etcdctl %s get \"\" --prefix --keys-only --limit=20\n", hint, shellWords(etcdctl, " "))
	c.kubeGuide(&b, kube, kubePrefixes(ix))
	return b.String() + atWarning, nil
}

// listening returns the bound URLs. For an address such as 0.0.0.0, they say so.
func (c *atCommand) listening(m *timemachine.Machine) []string {
	urls := m.ClientURLs()
	for i, socket := range m.Sockets() {
		scheme, _, _ := strings.Cut(urls[i], "://")
		urls[i] = scheme + "://" + socket.String()
	}
	return urls
}

// Client returns the flags with which etcdctl and kube-apiserver reach a URL, and sentences on what the user must fill in.
func (c *atCommand) clientFlags(url string, login bool) (etcdctl, kube []string, hint string) {
	etcdctl, kube = []string{"--endpoints=" + url}, []string{"--etcd-servers=" + url}
	t := c.server.TLS
	secure := strings.HasPrefix(url, "https:") || strings.HasPrefix(url, "unixs:")
	if secure {
		ca := "CA_FILE"
		if t.Empty() {
			ca = filepath.Join(c.server.Dir, datadir.Fixtures, "client", "cert.pem") // made by --auto-tls
		}
		etcdctl, kube = append(etcdctl, "--cacert="+ca), append(kube, "--etcd-cafile="+ca)
	}
	certified := secure && (t.TrustedCAFile != "" || t.ClientCertAuth)
	if certified {
		etcdctl = append(etcdctl, "--cert=CERT_FILE", "--key=KEY_FILE")
		kube = append(kube, "--etcd-certfile=CERT_FILE", "--etcd-keyfile=KEY_FILE")
	}
	password := login && !(certified && t.ClientCertAuth)
	if password {
		etcdctl = append(etcdctl, "--user=USER")
		hint = "kube-apiserver cannot give a password. It needs the private socket, or https with --client-cert-auth.\n"
	}
	if password || certified || secure && !t.Empty() {
		hint += "Replace the words in capitals below with the client's own.\n"
	}
	return etcdctl, kube, hint
}

// kubePort is not 6443, because the real kube-apiserver may run on the same machine.
const kubePort = "16443"

func (c *atCommand) kubeGuide(b *strings.Builder, storage, prefixes []string) {
	file := func(name string) string { return filepath.Join(c.server.Dir, name) }
	flags := append(storage, "--etcd-prefix="+append(prefixes, "/registry")[0],
		"--etcd-compaction-interval=0", // keeps the earlier revisions readable
		"--bind-address=127.0.0.1", "--secure-port="+kubePort, "--advertise-address=127.0.0.1",
		"--endpoint-reconciler-type=none",                                                 // keeps the Service "kubernetes" as it was
		"--disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook", // a write would call the real webhooks
		"--authorization-mode=RBAC", "--anonymous-auth=false", "--token-auth-file="+file("tokens.csv"), "--cert-dir="+c.server.Dir,
		"--service-account-issuer=https://time-machine.invalid",
		"--service-account-key-file="+file("sa.key"), "--service-account-signing-key-file="+file("sa.key"))
	fmt.Fprintf(b, "\nFor Kubernetes, start a kube-apiserver of the cluster's version in another terminal:\n\n  kube-apiserver %s\n", shellWords(flags, " \\\n    "))
	fmt.Fprintf(b, "\n  kubectl %s get namespaces\n\n", shellWords([]string{"--kubeconfig=" + file("kubeconfig")}, ""))
	switch {
	case len(prefixes) == 0:
		b.WriteString("This moment has no namespace kube-system, so a kube-apiserver may find no Kubernetes objects.\n")
	case len(prefixes) > 1:
		fmt.Fprintf(b, "This store has %d clusters. Another one has --etcd-prefix=%s.\n", len(prefixes), shellWords(prefixes[1:2], ""))
	}
	b.WriteString("If the cluster encrypts its data at rest, add its --encryption-provider-config, with the keys of that moment.\n")
}

// kubePrefixes returns the --etcd-prefix of each Kubernetes cluster in the store.
func kubePrefixes(ix *mvcc.Index) (prefixes []string) {
	var found []string
	for key := range ix.Scan(mvcc.Everything, ix.Rev) {
		if prefix, ok := strings.CutSuffix(key, "/namespaces/kube-system"); ok && printable.Name(prefix) == prefix {
			found = append(found, cmp.Or(prefix, "/"))
		}
	}
	slices.Sort(found)
	for _, prefix := range found {
		// An object in a namespace that is called "namespaces" has such a key too, below its cluster's prefix.
		if !slices.ContainsFunc(prefixes, func(above string) bool { return strings.HasPrefix(prefix, above+"/") }) {
			prefixes = append(prefixes, prefix)
		}
	}
	return prefixes
}

const kubeconfigText = `apiVersion: v1
kind: Config
current-context: past
contexts: [{name: past, context: {cluster: past, user: past}}]
clusters: [{name: past, cluster: {server: "https://127.0.0.1:` + kubePort + `", certificate-authority: apiserver.crt}}]
users: [{name: past, user: {token: %q}}]
`

// writeKubeFiles writes what a kube-apiserver and kubectl need. The credentials are new, so the real cluster accepts none of them.
func writeKubeFiles(dir string) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return err
	}
	token := rand.Text()
	for name, text := range map[string][]byte{
		"sa.key":     pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}),
		"tokens.csv": []byte(token + ",time-traveller,time-traveller,system:masters\n"),
		"kubeconfig": fmt.Appendf(nil, kubeconfigText, token),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), text, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// shellWords joins words, and quotes those that a shell would change.
func shellWords(words []string, separator string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		quoted[i] = condition.Command(word)
	}
	return strings.Join(quoted, separator)
}
