package migrate

import (
	"errors"
	"net/url"
	"strings"

	"github.com/go-sql-driver/mysql"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// MySQL's driver is imported here and not in package kinetable, because an embedded server does not need it.

// errDSN replaces the parser's error, which may show a password.
var errDSN = errors.New("kine: the database's DSN must be user:password@tcp(host:port)/database?parameter=value (it is not shown, because it may have a password)")

// withPassword returns source with its password set or replaced.
func withPassword(dialect kinetable.Dialect, source, password string) (string, error) {
	switch dialect {
	case kinetable.Postgres:
		u, err := url.Parse(source)
		if err != nil {
			return "", kinetable.ErrURL
		}
		u.RawQuery = pgclient.WithoutParam(u.RawQuery, "password")
		u.User = url.UserPassword(u.User.Username(), password)
		return u.String(), nil
	case kinetable.MySQL:
		config, err := mysql.ParseDSN(source)
		if err != nil {
			return "", errDSN
		}
		config.Passwd = password
		return config.FormatDSN(), nil
	}
	return "", errors.New("kine: an SQLite file has no password")
}

// describeKine returns source without passwords and parameters.
func describeKine(dialect kinetable.Dialect, source string) string {
	switch dialect {
	case kinetable.SQLite:
		return source
	case kinetable.Postgres:
		return describeURL(source)
	}
	config, err := mysql.ParseDSN(source)
	// Show nothing of a DSN that was parsed wrongly. A delimiter in the password can move parts of the password into other fields.
	if err != nil || strings.Contains(config.Addr+config.DBName, "@") {
		return "a database"
	}
	return "mysql://" + config.Addr + "/" + config.DBName
}

// describeURL returns a database URL without passwords and parameters.
func describeURL(source string) string {
	u, err := url.Parse(source)
	if err != nil || u.User == nil && strings.Contains(source, "@") || strings.Contains(u.Host+u.Path+u.RawQuery+u.Fragment, "@") {
		return "a database"
	}
	u.RawQuery, u.ForceQuery, u.Fragment, u.RawFragment = "", false, "", ""
	return u.Redacted()
}

// mysqlDSN adds kine's default database to a DSN that names none.
func mysqlDSN(source string) (string, error) {
	config, err := mysql.ParseDSN(source)
	if err != nil {
		return "", errDSN
	}
	if config.DBName == "" {
		config.DBName = kinetable.DefaultDatabase
	}
	return config.FormatDSN(), nil
}
