package postgres

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/base/passwordfile"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// Options selects a log and configures its connections. Only URL or Database is required.
type Options struct {
	// URL is a libpq connection string: postgres://user@host:port/database?parameter=value, or key=value pairs. The usual
	// parameters work: sslmode, sslcert, sslkey, sslrootcert, passfile, service, target_session_attrs, connect_timeout,
	// application_name, several hosts, and others. The PG* environment variables supply defaults. Every new connection
	// rereads the named files and PasswordFile, so they can be rotated without a restart.
	URL string

	// Database makes the log share its connections with other logs. The Database's options then apply, apart from Name, ReadOnly,
	// MustExist and Logger.
	Database *Database

	// PasswordFile names a file that contains only the password and an optional final newline. The file overrides a password in URL.
	PasswordFile string

	// Name is the log's schema, which is created if needed. Each log has its own schema. Default: keelson.
	Name string

	// AnySearchPath says that the caller has chosen the log deliberately, so a search path is no mistake. Any Name but the default
	// implies that.
	AnySearchPath bool

	// ReadOnly opens the log for inspection: nothing is created or migrated, and writes return ErrReadOnly. All reads see the
	// log as it was when it was opened.
	ReadOnly bool

	// MustExist keeps Open from creating the log. The error for a missing log matches drivers.ErrForeign and fs.ErrNotExist.
	MustExist bool

	// Connections is the maximum number of open connections. It must be at least 4. Default: 8.
	// A Database needs at least 10, and its default is 27.
	Connections int

	// IdleConnections is how many unused connections stay open. The others are closed within a minute. By default there is no limit.
	IdleConnections int

	// IdleTime is how long an unused connection stays open. Default: 5 minutes.
	// Lifetime is the age at which any connection is replaced. Default: 1 hour.
	IdleTime, Lifetime time.Duration

	// Patience is how long calls retry while the database is unreachable, starting or temporarily refusing requests. The time counts
	// from the first failure of an outage. Default: 5 s.
	Patience time.Duration

	// Answer is the timeout for one response of the database. After a timeout the connection is closed. Default: 15 s.
	Answer time.Duration

	// PollListening is the poll interval while notifications work. These polls find appends whose notifications were lost.
	// Default: 1 s.
	// PollAlone is the poll interval while notifications do not work. Default: 50 ms.
	PollListening, PollAlone time.Duration

	// Logger receives messages for the operator. Default: slog.Default().
	Logger *slog.Logger

	// dial replaces the default dialer in tests.
	dial pgconn.DialFunc
	// maintainEvery is how often Run looks for rows without checksums. Tests shorten it.
	maintainEvery time.Duration
	// snapshotTime is how long a Load in a Database keeps its snapshot. Tests shorten it.
	snapshotTime time.Duration
}

func (o Options) withDefaults() Options {
	if db := o.Database; db != nil {
		own := o
		o = db.own.opts
		o.Database, o.URL, o.Logger = db, cmp.Or(own.URL, o.URL), cmp.Or(own.Logger, o.Logger)
		o.Name, o.ReadOnly, o.MustExist = own.Name, own.ReadOnly, own.MustExist
	}
	o.Name = cmp.Or(o.Name, defaultName)
	o.AnySearchPath = o.AnySearchPath || o.Name != defaultName
	o.Connections = cmp.Or(o.Connections, 8)
	o.IdleConnections = cmp.Or(o.IdleConnections, o.Connections)
	o.IdleTime = cmp.Or(o.IdleTime, 5*time.Minute)
	o.Lifetime = cmp.Or(o.Lifetime, time.Hour)
	o.Patience = cmp.Or(o.Patience, 5*time.Second)
	o.Answer = cmp.Or(o.Answer, 15*time.Second)
	o.PollListening = cmp.Or(o.PollListening, time.Second)
	o.PollAlone = cmp.Or(o.PollAlone, 50*time.Millisecond)
	o.maintainEvery = cmp.Or(o.maintainEvery, 2*time.Second)
	o.snapshotTime = cmp.Or(o.snapshotTime, 30*time.Second)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	return o
}

// name matches the valid names of logs. Postgres must accept such a name both for the schema and in the notification channel's name.
var name = regexp.MustCompile(`^[a-z_][a-z0-9_-]{0,47}$`)

// ValidName reports whether a log may have this name.
func ValidName(s string) bool { return name.MatchString(s) && !strings.HasPrefix(s, "pg_") }

func (o Options) validate() error {
	switch {
	case o.URL == "":
		return errors.New("the database's URL is missing")
	case o.Database != nil && o.URL != o.Database.own.opts.URL:
		return errors.New("the log's URL differs from that of its shared database: leave it out")
	case !ValidName(o.Name):
		return fmt.Errorf("%q cannot be a log's name: use 1 to 48 lowercase letters, digits, _ and -. The name must not begin with a digit, - or pg_", o.Name)
	case o.Connections < 4:
		return fmt.Errorf("%d connections are too few: at least 4 are needed", o.Connections)
	case o.Patience < 0 || o.Answer < 0 || o.PollListening < 0 || o.PollAlone < 0:
		return errors.New("a duration is negative")
	}
	return nil
}

// readsAtOnce returns how many connections may read values and history at once. Five other connections are reserved: one for appends,
// one for ReadIndex, two for housekeeping and one for LISTEN.
func (o Options) readsAtOnce() int { return max(o.Connections-5, 1) }

// parse reads the URL, as pgclient.Parse does. Errors do not show its password.
func (o Options) parse() (*pgconn.Config, map[string]string, error) {
	cc, params, err := pgclient.Parse(o.URL)
	if errors.As(err, new(*pgclient.ParamError)) {
		return nil, nil, err
	}
	if reason := errors.Unwrap(err); reason != nil && strings.Contains(err.Error(), "failed to configure TLS (") {
		// The reason is safe to show: it contains only TLS parameters, never a password.
		if strings.Contains(reason.Error(), "unable to add CA") {
			reason = fmt.Errorf("sslrootcert %s has no readable BEGIN CERTIFICATE (openssl x509 -in FILE -out NEW converts a TRUSTED CERTIFICATE)", o.parameter("sslrootcert"))
		}
		return nil, nil, fmt.Errorf("the TLS files or parameters of the database's URL or environment cannot be used: %w", reason)
	}
	if err != nil {
		// Drop the parser's error: it may show the password of a malformed URL.
		return nil, nil, errors.New("cannot parse the database's URL: it must be postgres://user@host:port/database?parameter=value, or key=value pairs. It is not shown, because it may have a password")
	}
	if cc.TLSConfig != nil || slices.ContainsFunc(cc.Fallbacks, func(f *pgconn.FallbackConfig) bool { return f.TLSConfig != nil }) {
		if err := pemfile.Check(o.parameter("sslrootcert"), o.parameter("sslcert")); err != nil {
			return nil, nil, fmt.Errorf("the TLS files of the database's URL or environment cannot be used: %w", err)
		}
	}
	if cc.ConnectTimeout == 0 {
		cc.ConnectTimeout = 5 * time.Second
	}
	if cc.RuntimeParams["application_name"] == "" {
		cc.RuntimeParams["application_name"] = "keelson"
	}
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

var errPassword = errors.New("read the database's password")

func (o Options) password() (string, error) {
	password, err := passwordfile.Read(o.PasswordFile)
	if err != nil {
		return "", fmt.Errorf("%w: %w", errPassword, err)
	}
	return password, nil
}
