package listen

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/pemfile"
)

// tlsFiles holds the files of a TLSOptions, indexed by the constants below. Unconfigured files are nil.
type tlsFiles [4]*pemfile.File

const (
	certFile = iota
	keyFile
	authorityFile
	crlFile
)

// authorities returns the CAs that verify the other side. Nil means the system's CAs.
func (files tlsFiles) authorities(use x509.ExtKeyUsage) (*x509.CertPool, error) {
	if files[authorityFile] == nil {
		return nil, nil
	}
	pool := x509.NewCertPool()
	return pool, files[authorityFile].AddAuthorities(pool, use)
}

// reloader holds a TLS configuration. It rebuilds the configuration at the first handshake after a file has changed.
type reloader struct {
	options TLSOptions
	log     *slog.Logger
	paths   [len(tlsFiles{})]string
	load    func(tlsFiles) (*tls.Config, error)
	pipes   [len(tlsFiles{})]bool // these files can be read only once

	mu        sync.Mutex
	config    *tls.Config
	used      tlsFiles // the files that config was built from
	stamps    []stamp  // the state of the files at the last read
	loadError error    // why some of those files are not in use
	reminder  logging.Reminder
}

// newReloader loads the initial configuration.
func newReloader(o TLSOptions, load func(tlsFiles) (*tls.Config, error)) (*reloader, error) {
	f := &reloader{options: o, log: cmp.Or(o.Log, slog.New(slog.DiscardHandler)), load: load}
	f.paths = [...]string{certFile: o.CertFile, keyFile: o.KeyFile, authorityFile: o.TrustedCAFile, crlFile: o.CRLFile}
	// Record the metadata before reading the files. If a file changes in between, the next check detects the change.
	f.stamps = f.stamp()
	var err error
	for i, path := range f.paths {
		if path == "" {
			continue
		}
		f.pipes[i] = f.stamps[i].irregular()
		if f.used[i], err = pemfile.Read(path); err != nil {
			return nil, err
		}
	}
	if f.config, err = load(f.used); err != nil {
		return nil, err
	}
	return f, nil
}

// retryPause is the time after which unusable files are tried again. A certificate may have become valid, or a file readable.
const retryPause = time.Second

// current reloads changed files and returns the last good configuration.
func (f *reloader) current() *tls.Config {
	f.mu.Lock()
	defer f.mu.Unlock()
	retry := f.loadError != nil && time.Since(f.stamps[0].seen) >= retryPause
	if retry || !slices.EqualFunc(f.stamp(), f.stamps, stamp.same) {
		f.reload()
	}
	if f.loadError != nil && f.reminder.Due(f.loadError.Error()) {
		f.log.Warn("TLS files have changed but cannot be used; the earlier ones stay in use", "cert-file", f.paths[certFile], "error", f.loadError.Error())
	}
	return f.config
}

// check reads the files even if their stamps are the same, because permissions may have changed.
func (f *reloader) check() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.reload()
	return f.loadError
}

// reload uses as many of the changed files as it can. A bad certificate must not hold up a revocation.
func (f *reloader) reload() {
	f.stamps = f.stamp()
	f.loadError = nil
	fresh := f.used
	for i := range fresh {
		if file, err := f.reread(i); err != nil {
			f.loadError = cmp.Or(f.loadError, err)
		} else {
			fresh[i] = file
		}
	}
	onDisk := fresh
	var refusal error
	for _, firstFresh := range []int{certFile, authorityFile, crlFile} {
		copy(fresh[:firstFresh], f.used[:])
		err := f.use(fresh)
		if err == nil {
			break
		}
		refusal = cmp.Or(refusal, err)
	}
	if f.loadError == nil && refusal != nil {
		f.loadError = &pemfile.ChangeError{Err: refusal, Unused: f.unused(onDisk)}
	}
	if f.loadError == nil {
		f.reminder.Over()
	}
}

// unused returns the paths of those files that are not in use.
func (f *reloader) unused(files tlsFiles) (paths []string) {
	for i, file := range files {
		if file != f.used[i] && !slices.Contains(paths, f.paths[i]) {
			paths = append(paths, f.paths[i])
		}
	}
	return paths
}

// reread returns f.used[i] if the content is the same.
func (f *reloader) reread(i int) (*pemfile.File, error) {
	if f.paths[i] == "" || f.pipes[i] {
		return f.used[i], nil
	}
	if f.stamps[i].irregular() {
		return nil, fmt.Errorf("%s is not a regular file", f.paths[i])
	}
	file, err := pemfile.Read(f.paths[i])
	if err != nil || file.Same(f.used[i]) {
		return f.used[i], err
	}
	return file, nil
}

func (f *reloader) use(files tlsFiles) error {
	if files == f.used {
		return nil
	}
	config, err := f.load(files)
	if err != nil {
		return err
	}
	if err := f.options.judgeRenewal(f.used, files); err != nil {
		return err
	}
	f.config, f.used = config, files
	f.log.Info("TLS files have changed; new connections use them", "cert-file", f.paths[certFile])
	return nil
}

// stamp is a file's metadata at one moment. Comparing two stamps detects a change without reading the file.
type stamp struct {
	info os.FileInfo // nil if the file is missing
	seen time.Time
}

func (a stamp) irregular() bool { return a.info != nil && !a.info.Mode().IsRegular() }

// settling is the period after a write during which a file always counts as possibly changed. File times are coarse, so a second
// write within this period may leave the modification time unchanged.
const settling = time.Second

// same reports whether the file is certainly unchanged since the older stamp b.
func (a stamp) same(b stamp) bool {
	if a.info == nil || b.info == nil {
		return a.info == nil && b.info == nil
	}
	return os.SameFile(a.info, b.info) && a.info.ModTime().Equal(b.info.ModTime()) && a.info.Size() == b.info.Size() &&
		b.seen.Sub(b.info.ModTime()) > settling
}

func (f *reloader) stamp() []stamp {
	var list []stamp
	for _, path := range f.paths {
		s := stamp{seen: time.Now()}
		if path != "" {
			s.info, _ = os.Stat(path)
		}
		list = append(list, s)
	}
	return list
}

// The code below decides whether changed TLS files replace those in use. A server cannot know all that the other side demands. So:
//
//   - Files are refused only for a test that the files in use pass.
//   - A certificate that is not valid now is not worth keeping. Any files that load replace it.
//   - A readable revocation list always takes effect, and so do the CAs of clients. Their purpose is to shut somebody out.

// ErrRenewalRefused means that changed TLS files would load at a start, but the other side would probably reject them.
var ErrRenewalRefused = errors.New("the renewal is refused")

// Purpose says what a certificate is needed for.
type Purpose struct {
	// Hosts are the names and IP addresses at which the other side connects.
	Hosts []string
	// Serves and Dials say whether the certificate needs the key usages serverAuth and clientAuth.
	Serves, Dials bool
	// Mutual is set if the other side has the same CAs, revocation list and allowed names, as the members of a cluster do.
	Mutual bool
}

// identity is a certificate with the files that judge it.
type identity struct {
	o     *TLSOptions
	files tlsFiles
	chain []*x509.Certificate // the leaf first
	// formerCAs is the CA file before a change. Clients may still trust it. Optional.
	formerCAs *pemfile.File
}

// identityIn returns nil if there is nothing to test.
func (o *TLSOptions) identityIn(files tlsFiles) *identity {
	if o.Purpose == nil || files[certFile] == nil {
		return nil
	}
	chain, err := files[certFile].Certificates(x509.ExtKeyUsageAny)
	if err != nil {
		return nil
	}
	return &identity{o: o, files: files, chain: chain}
}

// judgeRenewal returns an ErrRenewalRefused if fresh must not replace used. Both must load.
func (o *TLSOptions) judgeRenewal(used, fresh tlsFiles) error {
	used[crlFile] = fresh[crlFile]
	old, renewed := o.identityIn(used), o.identityIn(fresh)
	if old == nil || renewed == nil || old.validNow() != nil {
		return nil
	}
	if !o.Purpose.Mutual {
		renewed.formerCAs = used[authorityFile]
	}
	for _, test := range o.Purpose.tests(old.chain[1:]) {
		if err := test(renewed); err != nil && test(old) == nil {
			return fmt.Errorf("%w: the certificate in %s %w", ErrRenewalRefused, o.CertFile, err)
		}
	}
	return nil
}

// flawIn returns the first test that the files fail, or nil.
func (o *TLSOptions) flawIn(files tlsFiles) error {
	id := o.identityIn(files)
	if id == nil {
		return nil
	}
	for _, test := range o.Purpose.tests(nil) {
		if err := test(id); err != nil {
			return fmt.Errorf("the certificate in %s %w", o.CertFile, err)
		}
	}
	return nil
}

// tests returns the tests, the most specific first. Each error continues the words "the certificate".
func (p *Purpose) tests(intermediates []*x509.Certificate) []func(*identity) error {
	all := []func(*identity) error{(*identity).validNow}
	if p.Serves {
		all = append(all, func(id *identity) error { return id.hasUsage(x509.ExtKeyUsageServerAuth, "serverAuth") })
	}
	if p.Dials {
		all = append(all, func(id *identity) error { return id.hasUsage(x509.ExtKeyUsageClientAuth, "clientAuth") })
	}
	for _, host := range p.Hosts {
		all = append(all, func(id *identity) error { return id.names(host) })
	}
	if p.Mutual {
		all = append(all, (*identity).allowed)
	}
	return append(all, func(id *identity) error { return id.complete(intermediates) }, (*identity).trusted, (*identity).unrevoked)
}

func (id *identity) validNow() error {
	switch leaf, now := id.chain[0], time.Now(); { // the clock of crypto/tls
	case now.Before(leaf.NotBefore):
		return fmt.Errorf("is not valid before %s", leaf.NotBefore.UTC().Format(time.RFC3339))
	case now.After(leaf.NotAfter):
		return fmt.Errorf("expired at %s", leaf.NotAfter.UTC().Format(time.RFC3339))
	}
	return nil
}

func (id *identity) hasUsage(usage x509.ExtKeyUsage, name string) error {
	has := id.chain[0].ExtKeyUsage
	unrestricted := len(has)+len(id.chain[0].UnknownExtKeyUsage) == 0 || slices.Contains(has, x509.ExtKeyUsageAny)
	if unrestricted || slices.Contains(has, usage) {
		return nil
	}
	return fmt.Errorf("lacks the key usage %s", name)
}

func (id *identity) names(host string) error {
	if id.chain[0].VerifyHostname(host) != nil {
		return fmt.Errorf("lacks the advertised name %s", host)
	}
	return nil
}

func (id *identity) allowed() error {
	if id.o.admit(tls.ConnectionState{PeerCertificates: id.chain}, nil) != nil {
		return fmt.Errorf("has none of the allowed names %q", slices.Concat(id.o.AllowedCNs, id.o.AllowedHostnames))
	}
	return nil
}

// complete fails if the chain lacks one of these intermediates, and needs it. The root may be unknown.
func (id *identity) complete(intermediates []*x509.Certificate) error {
	for _, ca := range intermediates {
		isRoot := bytes.Equal(ca.RawSubject, ca.RawIssuer)
		present := slices.ContainsFunc(id.chain, func(c *x509.Certificate) bool { return bytes.Equal(c.RawSubject, ca.RawSubject) })
		needed := slices.ContainsFunc(id.chain, func(c *x509.Certificate) bool { return bytes.Equal(c.RawIssuer, ca.RawSubject) })
		if needed && !present && !isRoot && id.trusted() != nil {
			return fmt.Errorf("lacks the intermediate certificate %q", ca.Subject)
		}
	}
	return nil
}

func (id *identity) trusted() error {
	err := id.verify(id.files[authorityFile])
	switch {
	case err == nil:
		return nil
	case id.files[authorityFile] == nil:
		return fmt.Errorf("is not trusted by the system's CAs (%s)", pemfile.DescribeDistrust(err))
	case !id.o.Purpose.Mutual && (id.verify(id.formerCAs) == nil || id.verify(nil) == nil):
		return nil
	}
	return fmt.Errorf("is not trusted by the CAs in %s (%s)", id.o.TrustedCAFile, pemfile.DescribeDistrust(err))
}

// verify checks the chain against a file of CAs. Nil stands for the system's CAs.
func (id *identity) verify(authorities *pemfile.File) error {
	usage := x509.ExtKeyUsageClientAuth
	if id.o.Purpose.Serves {
		usage = x509.ExtKeyUsageServerAuth
	}
	roots, err := tlsFiles{authorityFile: authorities}.authorities(usage)
	if err != nil {
		return err
	}
	o := x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, cert := range id.chain[1:] {
		o.Intermediates.AddCert(cert)
	}
	_, err = id.chain[0].Verify(o)
	return err
}

func (id *identity) unrevoked() error {
	// The serial numbers of the clients' CA say nothing about a certificate of another CA.
	if id.files[crlFile] == nil || id.verify(id.files[authorityFile]) != nil {
		return nil
	}
	revoked, _ := id.files[crlFile].Revoked() // the files have loaded
	if slices.ContainsFunc(id.chain, func(c *x509.Certificate) bool { return revoked.Has(c.SerialNumber) }) {
		return fmt.Errorf("is %w by %s", ErrRevoked, id.o.CRLFile)
	}
	return nil
}
