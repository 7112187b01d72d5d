package postgres

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/pgclient"
)

// Options says which log and how it is reached. Only URL is required.
type Options struct {
	// URL names the database, as libpq does: postgres://user@host:port/database?parameter=value, or key=value
	// pairs. All of libpq's usual parameters are understood (sslmode, sslcert, sslkey, sslrootcert, passfile, service,
	// target_session_attrs, connect_timeout, application_name, several hosts, …), and the PG* environment
	// variables where it leaves something out. The files that they name are read anew for every connection, and so is PasswordFile: all may
	// be renewed without a restart.
	URL string

	// PasswordFile is a file that holds the password and nothing else, but for a final end of line. It goes before a password in URL.
	PasswordFile string

	// Name is the schema that holds the log, made if it does not exist; each log in a database has its own. Default: keelson.
	Name string

	// ReadOnly opens the log for inspection: nothing is made, migrated or written, every method that would write
	// returns ErrReadOnly, and all that is read is read as it was when the log was opened. Default: false.
	ReadOnly bool

	// Connections is the most connections that are open at a time, at least 4. Default: 8.
	Connections int

	// IdleConnections is how many unused connections stay open. The others are closed within a minute. Default: all.
	IdleConnections int

	// IdleTime is how long an unused connection stays open. Lifetime is the age at which any connection is replaced. Defaults: 5 minutes and 1 hour.
	IdleTime, Lifetime time.Duration

	// Patience is how long a database that cannot be reached, that is starting, or that refuses for the moment, is
	// tried again before a call fails; it counts from the first failure of an outage. Default: 5 s.
	Patience time.Duration

	// Answer is how long the database may take for one answer. Then the connection is given up. Default: 15 s.
	Answer time.Duration

	// Poll is the time after which the log's end is looked at without any signal: PollListening where the database sends
	// signals, as a safety net, and PollAlone where it cannot. Defaults: 1 s and 50 ms.
	PollListening, PollAlone time.Duration

	// Logger gets what an operator should know. Default: slog.Default().
	Logger *slog.Logger

	// dial connects instead of the package's own way; tests set it.
	dial pgconn.DialFunc
}

func (o Options) withDefaults() Options {
	o.Name = cmp.Or(o.Name, "keelson")
	o.Connections = cmp.Or(o.Connections, 8)
	o.IdleConnections = cmp.Or(o.IdleConnections, o.Connections)
	o.IdleTime = cmp.Or(o.IdleTime, 5*time.Minute)
	o.Lifetime = cmp.Or(o.Lifetime, time.Hour)
	o.Patience = cmp.Or(o.Patience, 5*time.Second)
	o.Answer = cmp.Or(o.Answer, 15*time.Second)
	o.PollListening = cmp.Or(o.PollListening, time.Second)
	o.PollAlone = cmp.Or(o.PollAlone, 50*time.Millisecond)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	return o
}

// name keeps schemas, and the channel that is named after one, within what Postgres takes.
var name = regexp.MustCompile(`^[a-z_][a-z0-9_-]{0,47}$`)

// ValidName tells whether a log may have this name.
func ValidName(s string) bool { return name.MatchString(s) && !strings.HasPrefix(s, "pg_") }

func (o Options) validate() error {
	switch {
	case o.URL == "":
		return errors.New("the database's URL is missing")
	case !ValidName(o.Name):
		return fmt.Errorf("%q cannot be a log's name: use 1 to 48 lowercase letters, digits, _ and -. The name must not begin with a digit, - or pg_", o.Name)
	case o.Connections < 4:
		return fmt.Errorf("%d connections are too few: at least 4 are needed", o.Connections)
	case o.Patience < 0 || o.Answer < 0 || o.PollListening < 0 || o.PollAlone < 0:
		return errors.New("a duration is negative")
	}
	return nil
}

// readsAtOnce is how many connections reads of values and history may use: two are for appends and the
// question of ReadIndex, two for housekeeping, one listens.
func (o Options) readsAtOnce() int { return max(o.Connections-5, 1) }

// parse reads the URL, as pgclient.Parse does. Errors do not show its password.
func (o Options) parse() (*pgconn.Config, map[string]string, error) {
	cc, params, err := pgclient.Parse(o.URL)
	if reason := errors.Unwrap(err); reason != nil && strings.Contains(err.Error(), "failed to configure TLS (") {
		// Only parameters that have to do with TLS are in the reason, and no password.
		if strings.Contains(reason.Error(), "unable to add CA") {
			reason = fmt.Errorf("sslrootcert %s has no readable BEGIN CERTIFICATE (openssl x509 -in FILE -out NEW converts a TRUSTED CERTIFICATE)", o.parameter("sslrootcert"))
		}
		return nil, nil, fmt.Errorf("the TLS files or parameters of the database's URL or environment cannot be used: %w", reason)
	}
	if err != nil {
		// What is wrong with it may be what makes a password in it show.
		return nil, nil, errors.New("cannot parse the database's URL: it must be postgres://user@host:port/database?parameter=value, or key=value pairs. It is not shown, because it may have a password")
	}
	if cc.ConnectTimeout == 0 {
		cc.ConnectTimeout = 5 * time.Second
	}
	if cc.RuntimeParams["application_name"] == "" {
		cc.RuntimeParams["application_name"] = "keelson"
	}
	cc.DialFunc = dial
	return cc, params, nil
}

// ConnConfig returns the configuration of a plain connection to the log's database.
func (o Options) ConnConfig() (*pgconn.Config, error) {
	config, _, err := o.parse()
	if err == nil && o.PasswordFile != "" {
		config.Password, err = o.password()
	}
	return config, err
}

// errPassword: the file with the password cannot be read.
var errPassword = errors.New("read the database's password")

// password reads the file anew.
func (o Options) password() (string, error) {
	b, err := os.ReadFile(o.PasswordFile)
	if err != nil {
		return "", fmt.Errorf("%w: %w", errPassword, err)
	}
	return strings.TrimRight(string(b), "\r\n"), nil
}
