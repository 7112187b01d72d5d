package listen

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/reminder"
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
	reminder  reminder.Reminder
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
		f.loadError = &pemfile.ChangeError{Err: refusal, Unused: f.unused(onDisk), CertFile: f.paths[certFile], CAFile: f.paths[authorityFile]}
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
