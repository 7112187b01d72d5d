package listen

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/credential/pemfile"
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
	log   *slog.Logger
	paths [len(tlsFiles{})]string
	load  func(tlsFiles) (*tls.Config, error)

	mu        sync.Mutex
	config    *tls.Config
	used      tlsFiles // the files that config was built from
	stamps    []stamp  // the state of the files at the last read
	loadError string   // why the last reload failed; empty if it succeeded
	reminder  reminder.Reminder
}

// newReloader loads the initial configuration.
func newReloader(o TLSOptions, load func(tlsFiles) (*tls.Config, error)) (*reloader, error) {
	f := &reloader{log: cmp.Or(o.Log, slog.New(slog.DiscardHandler)), load: load}
	f.paths = [...]string{certFile: o.CertFile, keyFile: o.KeyFile, authorityFile: o.TrustedCAFile, crlFile: o.CRLFile}
	// Record the metadata before reading the files. If a file changes in between, the next check detects the change.
	f.stamps = f.stamp()
	var err error
	if f.used, err = f.read(); err != nil {
		return nil, err
	}
	if f.config, err = load(f.used); err != nil {
		return nil, err
	}
	for _, file := range f.used {
		if err := file.Damage(); err != nil {
			f.log.Warn("a TLS file can be read only in part; that part is used", "error", err)
		}
	}
	return f, nil
}

func (f *reloader) read() (tlsFiles, error) {
	var files tlsFiles
	for i, path := range f.paths {
		if path == "" {
			continue
		}
		var err error
		if files[i], err = pemfile.Read(path); err != nil {
			return files, err
		}
	}
	return files, nil
}

// current reloads changed files and returns the last good configuration.
func (f *reloader) current() *tls.Config {
	f.mu.Lock()
	defer f.mu.Unlock()
	if now := f.stamp(); !slices.EqualFunc(now, f.stamps, stamp.same) {
		f.stamps = now
		f.loadError = ""
		if err := f.reload(); err != nil {
			f.loadError = err.Error()
		} else {
			f.reminder.Over()
		}
	}
	if f.loadError != "" && f.reminder.Due(f.loadError) {
		f.log.Warn("TLS files have changed but cannot be used; the earlier ones stay in use", "cert-file", f.paths[certFile], "error", f.loadError)
	}
	return f.config
}

// reload rebuilds the configuration if the content of a file has changed.
func (f *reloader) reload() error {
	fresh, err := f.read()
	if err != nil {
		return err
	}
	changed := false
	for i, file := range fresh {
		if file.Same(f.used[i]) {
			continue
		}
		changed = true
		// Reject a half-written file, even if some of its certificates are complete.
		if err := file.Damage(); err != nil {
			return err
		}
	}
	if !changed {
		return nil
	}
	config, err := f.load(fresh)
	if err != nil {
		return err
	}
	f.config, f.used = config, fresh
	f.log.Info("TLS files have changed; new connections use them", "cert-file", f.paths[certFile])
	return nil
}

// stamp is a file's metadata at one moment. Comparing two stamps detects a change without reading the file.
type stamp struct {
	info os.FileInfo // nil if the file is missing
	seen time.Time
}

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
