package datacmd

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// At is "keelson at".
var At = &command.Command{
	Name:    "at",
	Brief:   "serve a backup as etcd",
	Summary: "Serve a past moment from a backup as a temporary endpoint for etcdctl or a kube-apiserver.",
	Examples: [2]string{
		"keelson at yesterday 14:02 --from /mnt/backups",
		"keelson at --from snapshot.db",
	},
	Usage: []string{"[MOMENT] --from SOURCE [flags]"},
	Details: `MOMENT is ` + source.MomentForms + `. Without it, or with "latest", the newest moment is served.

The command prints how to connect. The endpoint accepts writes, but discards them when you stop it with Ctrl-C. Leases do not
expire. The backup is never changed. Never run controllers or kubelets against this endpoint: they would act on real
infrastructure.

By default the endpoint is a private unix socket, and needs no login. On a TCP address, clients must log in if the backed-up store
had authentication enabled. An address other than loopback requires either that authentication or client certificates.

The command ignores the server's environment variables, except those that locate and decrypt the backup.`,
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(atCommand) },
}

type atCommand struct {
	moment   source.Moment
	source   resolve.Source
	server   timeMachineOptions
	tlsFlags []string
}

func (c *atCommand) Define(f *command.Flags) {
	c.server = timeMachineOptions{Quota: defaultAtQuota, TLSMinVersion: config.Default().TLSMinVersion}
	f.Own("--quota-backend-bytes SIZE", "how much memory new writes may use; 256MiB if not given", human.SizeFlag(&c.server.Quota))
	f.Own("--listen-client-urls LIST", "listen here instead of on a private socket", &c.server.URLs)
	f.Output("one object with the endpoints, printed when they are ready")
	c.source.Define(f)
	f.Under("Flags for an https URL", func() { c.tlsFlags = defineServerTLS(f, &c.server) })
}

func (c *atCommand) check(f *command.Flags, words []string) (err error) {
	if len(words) > 0 { // a time may be typed without quotes
		if c.moment, err = source.ParseMomentOrLatest(strings.Join(words, " "), f.Program.Machine.Now()); err != nil {
			if _, missing := os.Stat(words[0]); missing == nil || destination.IsURL(words[0]) {
				err = fmt.Errorf("%q is not a moment: give it as --from", words[0])
			}
			return command.AsUsage(err)
		}
	}
	if name := f.FirstGiven(c.tlsFlags...); name != "" && !c.server.Secure() {
		return command.UsageError("--%s would have no effect: give an https URL in --listen-client-urls", name)
	}
	if t := c.server.TLS; (t.CRLFile != "" || len(t.AllowedHostnames) > 0) && t.TrustedCAFile == "" && !t.ClientCertAuth {
		return command.UsageError("--client-crl-file and --client-cert-allowed-hostname would have no effect: give --trusted-ca-file too")
	}
	if err := c.server.Validate(); err != nil {
		return command.AsUsage(err)
	}
	return nil
}

func (c *atCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := c.check(p.Flags, args); err != nil {
		return err
	}
	o, err := c.source.Options()
	if err != nil {
		return err
	}
	// A closed terminal must not leave the private directory with its credentials behind. Under nohup the signal stays ignored.
	if !signal.Ignored(syscall.SIGHUP) {
		var stop func()
		ctx, stop = signal.NotifyContext(ctx, syscall.SIGHUP)
		defer stop()
	}
	if err = c.openAndServe(ctx, p, o); ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return errors.New("stopped before the moment was served")
	}
	return err
}

// defineServerTLS defines the server's flags for TLS, and returns their names. They read no variables: those are the real server's.
func defineServerTLS(f *command.Flags, o *timeMachineOptions) (names []string) {
	define := func(syntax, text string, to any) {
		f.Own(syntax, text, to)
		names = append(names, strings.Fields(syntax)[0][len("--"):])
	}
	list := func(to *[]string) func(string) error {
		return func(text string) error {
			*to = strings.FieldsFunc(text, func(r rune) bool { return r == ',' || r == ' ' })
			return nil
		}
	}
	define("--cert-file FILE", "the certificate for https URLs", &o.TLS.CertFile)
	define("--key-file FILE", "the key of that certificate", &o.TLS.KeyFile)
	define("--auto-tls", "create a self-signed certificate if none is given", &o.TLS.AutoTLS)
	define("--trusted-ca-file FILE", "require a client certificate that one of these CAs has signed", &o.TLS.TrustedCAFile)
	define("--client-cert-auth", "take the certificate's common name as the user", &o.TLS.ClientCertAuth)
	define("--client-crl-file FILE", "a revocation list for client certificates", &o.TLS.CRLFile)
	define("--client-cert-allowed-hostname LIST", "a client certificate must have one of these host names", list(&o.TLS.AllowedHostnames))
	define("--cipher-suites LIST", "the cipher suites for TLS 1.2", list(&o.CipherSuites))
	define("--tls-min-version VERSION", "TLS1.2 or TLS1.3", &o.TLSMinVersion)
	define("--tls-max-version VERSION", "TLS1.2 or TLS1.3", &o.TLSMaxVersion)
	return names
}

func (c *atCommand) openAndServe(ctx context.Context, p *command.Program, o source.Options) (err error) {
	from, err := resolve.FindSource(ctx, p, o)
	if err != nil {
		return err
	}
	defer from.Close()
	resolve.NoteNewerSnapshot(ctx, p, from, c.moment)
	past, err := from.Open(ctx, c.moment)
	if err != nil {
		return err
	}
	defer past.Close()
	p.Note(past.Notes...)
	if past.Inexact != "" {
		p.Note(past.Inexact + ".")
	}
	dir, err := privateDir(os.TempDir())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dir.Remove()) }()
	c.server.Dir = dir.Path
	if len(c.server.URLs) == 0 {
		socketDir := dir
		if !plainSocketDir.MatchString(dir.Path) {
			if socketDir, err = privateDir("/tmp"); err != nil {
				return fmt.Errorf("the path of TMPDIR is too long for a socket, or has unusual characters: %w", err)
			}
			defer socketDir.Remove()
		}
		c.server.URLs = config.URLs{{Scheme: "unix", Path: filepath.Join(socketDir.Path, "etcd.sock")}}
	}
	return c.serve(ctx, p, past)
}

// plainSocketDir matches a directory in which a socket's path has at most 103 bytes, and needs no escaping in a URL.
var plainSocketDir = regexp.MustCompile(`^[\w./-]{1,93}$`)

// privateDir creates a directory that only this user can enter. Its path is absolute.
func privateDir(parent string) (dir *disk.ScratchDir, err error) {
	if parent, err = filepath.Abs(parent); err == nil {
		dir, err = disk.NewScratchDir(parent, "at")
	}
	if err != nil {
		return nil, fmt.Errorf("make a private directory; set TMPDIR to another directory: %w", err)
	}
	return dir, nil
}

// serve serves until ctx ends.
func (c *atCommand) serve(ctx context.Context, p *command.Program, past *source.State) error {
	log, err := past.Log(ctx)
	if err != nil {
		return err
	}
	logger := slog.New(slog.NewTextHandler(p.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
	m, err := openTimeMachine(ctx, log, c.server, logger)
	if err != nil {
		return err
	}
	defer m.Close()
	guide, err := c.guide(human.Escape(past.Title), m)
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- m.Run(ctx) }()
	select {
	case err := <-ended:
		return cmp.Or(err, ctx.Err())
	case <-m.Store().Ready():
	}
	ready := map[string]any{
		"endpoints": m.ClientURLs(), "revision": past.At.Revision, "time": display.TimeOrNull(past.At.Time), "login": m.Access.Login, "directory": c.server.Dir,
	}
	if p.WantsJSON() {
		fmt.Fprint(p.Stderr, guide) // for its warnings
	}
	if err := p.Result(ready, guide); err != nil {
		stop()
		return errors.Join(err, <-ended)
	}
	if err := <-ended; err != nil {
		return err
	}
	fmt.Fprintln(p.Stderr, "Stopped. All writes were discarded.")
	return nil
}

const atWarning = `
WARNING: Never start a controller manager, a scheduler, an operator or a kubelet on this endpoint. They would treat
this old state as current, and act on real infrastructure: on volumes, load balancers, DNS records and containers.

Stop with Ctrl-C.
`

// guide returns the text that says what is served, and how to use it. It writes the files that the text names.
func (c *atCommand) guide(title string, m *timeMachine) (string, error) {
	if err := writeKubeFiles(c.server.Dir); err != nil {
		return "", fmt.Errorf("write the files for a kube-apiserver: %w", err)
	}
	var b strings.Builder
	ix, urls, a := m.Store().Data.Index(), m.ClientURLs(), m.Access
	fmt.Fprintf(&b, "Serving %s: %s.\n", title, human.Count(ix.Keys(), "key"))
	fmt.Fprintf(&b, "It listens on %s.\n", human.PrintableName(strings.Join(c.listening(m), " and ")))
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
func (c *atCommand) listening(m *timeMachine) []string {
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
		if prefix, ok := strings.CutSuffix(key, "/namespaces/kube-system"); ok && human.PrintableName(prefix) == prefix {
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
