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

	"github.com/keelson-io/keelson/internal/reminder"
)

// credentials are what connections are made with. The URL is parsed anew for each of them, and with it all files are read that it or the
// environment names: certificates, passwords, a service. So all may be renewed at any time. What cannot be used, as a file that is half written,
// leaves in use what was used before.
type credentials struct {
	mu          sync.Mutex
	last        *pgconn.Config    // the last that could be used
	certificate []tls.Certificate // the last that could be read
	reminder    reminder.Reminder
}

// connConfig returns the configuration for one connection.
func (l *Log) connConfig() *pgconn.Config {
	c := &l.credentials
	c.mu.Lock()
	defer c.mu.Unlock()
	fresh, _, err := l.opts.parse()
	if err == nil {
		l.equip(fresh)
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

// errNoPassword: a file that had a password has none.
var errNoPassword = errors.New("the password is gone")

// keepPassword reads the password's file, if one is named, and leaves the last password in use where there is none any more.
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

// keepCertificate has the client certificate in memory. pgx reads it at each handshake, and has nothing to fall back on. It still does so for files that only a
// service or the home directory names, and for encrypted keys.
func (l *Log) keepCertificate(cc *pgconn.Config) {
	// The files may have become unusable since the URL was parsed. Then the last certificate stays.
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

// parameter returns one of libpq's parameters, of the URL or else of the environment.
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
