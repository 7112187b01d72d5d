package postgres

import (
	"crypto/tls"
	"errors"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/base/reminder"
)

// credentials holds the last usable connection settings. Each new connection parses the URL again, and rereads the
// certificate, password and service files. So these files may be rotated at any time. If a file is unusable, for example half
// written, its previous content stays in use.
type credentials struct {
	mu          sync.Mutex
	last        *pgconn.Config    // the last usable configuration
	certificate []tls.Certificate // the last readable certificate
	reminder    reminder.Reminder
}

// connConfig returns the configuration for one connection.
func (l *Log) connConfig() *pgconn.Config {
	c := &l.credentials
	c.mu.Lock()
	defer c.mu.Unlock()
	fresh, _, err := l.opts.parse()
	if err == nil {
		l.configure(fresh)
		err = l.keepPassword(fresh)
		c.last = fresh
	}
	switch {
	case err == nil:
		c.reminder.Over()
	case c.reminder.Due(err.Error()):
		l.logger.Warn("the TLS or password files for the database cannot be used; their earlier content stays in use", "error", err)
	}
	return c.last.Copy()
}

// errNoPassword means that the password has disappeared from its file.
var errNoPassword = errors.New("the password is gone")

// keepPassword reads Options.PasswordFile, if set. If the password is now missing, the previous password stays in use.
func (l *Log) keepPassword(fresh *pgconn.Config) (err error) {
	if l.opts.PasswordFile != "" {
		fresh.Password, err = l.opts.password()
	}
	if last := l.credentials.last; fresh.Password == "" && last != nil && last.Password != "" {
		fresh.Password = last.Password
		if err == nil {
			err = errNoPassword
		}
	}
	return err
}

// keepCertificate caches the client certificate and puts it into cc.
// Without the cache, pgx would read the certificate's files at each handshake, and fail if they are unusable.
// The cache does not cover encrypted keys, or files that pgx finds through a service file or the home directory.
func (l *Log) keepCertificate(cc *pgconn.Config) {
	// The files may have become unusable since the URL was parsed. In that case, keep the cached certificate.
	if pair, err := tls.LoadX509KeyPair(l.opts.parameter("sslcert"), l.opts.parameter("sslkey")); err == nil {
		l.credentials.certificate = []tls.Certificate{pair}
	}
	if l.credentials.certificate == nil {
		return
	}
	configs := []*tls.Config{cc.TLSConfig}
	for _, f := range cc.Fallbacks {
		configs = append(configs, f.TLSConfig)
	}
	for _, c := range configs {
		if c != nil {
			c.Certificates = l.credentials.certificate
		}
	}
}

// parameter returns a libpq parameter from the URL, or else from the environment.
func (o Options) parameter(name string) string {
	if u, err := url.Parse(o.URL); err == nil && strings.HasPrefix(u.Scheme, "postgres") {
		if q := u.Query(); q.Has(name) {
			return q.Get(name)
		}
	} else if m := regexp.MustCompile(`(?:^|\s)` + name + `\s*=\s*(?:'((?:[^'\\]|\\.)*)'|(\S*))`).FindStringSubmatch(o.URL); m != nil {
		return regexp.MustCompile(`\\(.)`).ReplaceAllString(m[1]+m[2], "$1")
	}
	return os.Getenv("PG" + strings.ToUpper(name))
}
