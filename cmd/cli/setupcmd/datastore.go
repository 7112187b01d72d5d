package setupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
)

const passwordKey = "datastore-password-file"

// libpqVariables has the parameters of a URL, each with the variable that it overrides. The service lacks the caller's variables.
var libpqVariables = [][2]string{
	{"host", "PGHOST"}, {"hostaddr", "PGHOSTADDR"}, {"port", "PGPORT"}, {"dbname", "PGDATABASE"}, {"user", "PGUSER"},
	{"sslmode", "PGSSLMODE"}, {"sslrootcert", "PGSSLROOTCERT"}, {"sslcert", "PGSSLCERT"}, {"sslkey", "PGSSLKEY"}, {"sslcrl", "PGSSLCRL"},
	{"sslcrldir", "PGSSLCRLDIR"}, {"sslsni", "PGSSLSNI"}, {"sslnegotiation", "PGSSLNEGOTIATION"}, {"requiressl", "PGREQUIRESSL"},
	{"ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"}, {"ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"},
	{"channel_binding", "PGCHANNELBINDING"}, {"require_auth", "PGREQUIREAUTH"}, {"requirepeer", "PGREQUIREPEER"},
	{"target_session_attrs", "PGTARGETSESSIONATTRS"}, {"load_balance_hosts", "PGLOADBALANCEHOSTS"},
	{"connect_timeout", "PGCONNECT_TIMEOUT"}, {"options", "PGOPTIONS"},
	{"sslpassword", "PGSSLPASSWORD"}, {"service", "PGSERVICE"},
}

// databaseURL is a libpq URL in parts. Package url cannot parse one with several hosts.
type databaseURL struct {
	scheme, user, hosts, path string
	password                  string
	params                    url.Values
}

// parseDatabaseURL quotes nothing in its errors, because the text may have a password.
func parseDatabaseURL(text string) (u databaseURL, err error) {
	scheme, rest, _ := strings.Cut(text, "://")
	if scheme != "postgres" && scheme != "postgresql" {
		return u, errors.New("give a URL such as postgres://user@host/database")
	}
	u.scheme = scheme
	malformed := errors.New("the URL is malformed. Escape the special characters of a password, or put it into --datastore-password-file")
	if i := strings.IndexAny(rest, "@/"); i >= 0 && rest[i] == '@' {
		u.user, u.password, _ = strings.Cut(rest[:i], ":")
		rest = rest[i+1:]
	}
	rest, query, _ := strings.Cut(rest, "?")
	u.hosts, u.path, _ = strings.Cut(rest, "/")
	if u.password, err = url.PathUnescape(u.password); err != nil || strings.Contains(rest, "@") {
		return u, malformed
	}
	if u.params, err = url.ParseQuery(strings.ReplaceAll(query, "+", "%2B")); err != nil { // libpq takes a plus as it is
		return u, malformed
	}
	for name := range u.params {
		if strings.Contains(name, "@") { // the rest of a password that has a question mark
			return u, malformed
		}
	}
	u.password = cmp.Or(u.params.Get("password"), u.password)
	u.params.Del("password")
	return u, nil
}

// has reports whether the URL sets a parameter, in its query or before it.
func (u databaseURL) has(param string) bool {
	ports := u.hosts[strings.LastIndexByte(u.hosts, ']')+1:]
	return u.params.Has(param) || map[string]bool{
		"host": u.hosts != "" && u.hosts[0] != ':', "port": strings.Contains(ports, ":"), "dbname": u.path != "", "user": u.user != "",
	}[param]
}

// addVariables adds the parameters that only the caller's variables have.
func (u databaseURL) addVariables(p *command.Program) {
	for _, v := range libpqVariables {
		if param, value := v[0], p.Getenv(v[1]); value != "" && !u.has(param) {
			u.params.Set(param, value)
		}
	}
}

// requireTLS adds sslmode=require to the URL of a database on another machine, unless the URL or a variable decides about TLS.
// libpq's default would use clear text with a server that offers no TLS. Any other text is returned as it is.
func requireTLS(text string, p *command.Program) string {
	u, err := parseDatabaseURL(text)
	if err != nil {
		return text
	}
	u.addVariables(p)
	decided := u.has("sslmode") || u.has("requiressl") || u.params.Get("sslrootcert") == "system" // the last implies verify-full
	isRemote := func(item string) bool {
		host := (&url.URL{Host: item}).Hostname()
		isSocket := host == "" || host[0] == '/' || strings.HasPrefix(strings.ToUpper(host), "%2F")
		return !isSocket && host != "localhost" && !net.ParseIP(host).IsLoopback() && !net.ParseIP(item).IsLoopback()
	}
	if decided || !slices.ContainsFunc(strings.Split(u.hosts+","+u.params.Get("host")+","+u.params.Get("hostaddr"), ","), isRemote) {
		return text
	}
	p.Note("The database is on another machine, so it must offer TLS. To allow clear text, add sslmode=disable to its URL.")
	return pgclient.With(text, "sslmode", "require")
}

// String leaves the password out.
func (u databaseURL) String() string {
	text := u.scheme + "://"
	if u.user != "" {
		text += u.user + "@"
	}
	text += u.hosts + "/" + u.path
	if len(u.params) > 0 {
		text += "?" + strings.NewReplacer("+", "%20", "%2F", "/").Replace(u.params.Encode())
	}
	return text
}

// describeDatastore adds the database, with all that only the caller knows about it.
func (s *setup) describeDatastore(o *config.Options) error {
	u, err := parseDatabaseURL(requireTLS(o.Datastore, s.p))
	if err != nil {
		return command.UsageError("--datastore: %v", err)
	}
	u.addVariables(s.p)
	for _, param := range []string{"service", "servicefile", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key"} {
		if u.params.Has(param) {
			return command.UsageError("--datastore: the server cannot be set up with %s, from the URL or a variable. "+
				"Put the host and the user into the URL, and use a password or a key that is not encrypted", param)
		}
	}
	if !u.has("user") && s.service.isOther() {
		return command.UsageError("--datastore names no user, and the service's default user differs from yours: write postgres://USER@HOST/DATABASE")
	}
	password := cmp.Or(u.password, s.p.Getenv("PGPASSWORD"))
	if password == "" && o.DatastorePasswordFile == "" { // the driver looks into ~/.pgpass
		if password, err = datastore.Password(u.String()); err != nil {
			return fmt.Errorf("--datastore: %w", err)
		}
	}
	u.params.Del("passfile")
	files := map[string]located{}
	for _, param := range []string{"sslrootcert", "sslcert", "sslkey", "sslcrl"} {
		if path := u.params.Get(param); !slices.Contains([]string{"", "system"}, path) {
			if files[param], err = s.shareFile(param, path); err != nil {
				return err
			}
		}
	}
	s.file.section("The database that has the data.")
	s.file.set("datastore", located(func(at locator) string {
		for param, path := range files {
			u.params.Set(param, path(at))
		}
		return u.String()
	}))
	if o.DatastoreName != config.Default().DatastoreName {
		s.file.set("datastore-name", o.DatastoreName)
	}
	if o.DatastorePasswordFile == "" && password != "" {
		s.file.set(passwordKey, s.addSecret(passwordKey, []byte(password+"\n")))
	}
	return s.setFile(passwordKey, o.DatastorePasswordFile)
}

// inspectDatastore reports whether the database has the store, and returns the record in it. That is nil if there is none.
func (s *setup) inspectDatastore(ctx context.Context) (exists bool, record *trust.Record, err error) {
	logger := slog.New(slog.DiscardHandler)
	var isStandby bool
	err = s.service.act(func() (err error) {
		brief, cancel := context.WithTimeout(ctx, placeTime)
		defer cancel()
		if exists, err = (restore.Target{Flags: &s.opts, Logger: logger}).HasData(brief); err != nil || !exists {
			return err
		}
		log, err := datastore.Open(ctx, s.opts, logger, true)
		if err != nil {
			return err
		}
		defer log.Close()
		if isStandby, err = datastore.IsStandby(ctx, log); err != nil {
			return err
		}
		text, err := datastore.LoadTrust(ctx, log)
		if err == nil && text != "" {
			record, err = trust.Decode(text)
		}
		return err
	})
	if err != nil {
		return false, nil, fmt.Errorf("the database cannot be used by %v: %w", s.service, err)
	}
	if isStandby && s.opts.StandbyOf == "" {
		return false, nil, errors.New("the store in the database is a standby: give --standby-of and its certificate flags, as on the other machines")
	}
	return exists, record, nil
}
