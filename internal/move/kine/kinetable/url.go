package kinetable

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// DefaultDatabase is the database that kine uses if none is named.
const DefaultDatabase = "kubernetes"

// ErrURL means that the database URL is invalid. ErrURL replaces the parser's error, which may show a password.
var ErrURL = errors.New("kine: the database's URL must be postgres://user@host:port/database?parameter=value (it is not shown, because it may have a password); special characters in it must be escaped with %")

// PostgresURL normalizes the URL as kine does. It lowercases the database name, or uses DefaultDatabase if the URL has none.
func PostgresURL(source string) (string, error) {
	u, err := url.Parse(source)
	if err != nil {
		return "", ErrURL
	}
	if u.Path = strings.ToLower(u.Path); strings.Trim(u.Path, "/") == "" {
		u.Path = "/" + DefaultDatabase
	}
	source = u.String()
	if _, _, err := pgclient.Parse(source); err != nil {
		if errors.As(err, new(*pgclient.ParamError)) {
			return "", fmt.Errorf("kine: %w", err)
		}
		if file, ok := errors.AsType[*fs.PathError](err); ok {
			return "", fmt.Errorf("kine: a file that the URL of the database names: %w", file)
		}
		return "", ErrURL
	}
	return source, nil
}

// defaultConnectTimeout holds unless the URL has connect_timeout.
const defaultConnectTimeout = 30 * time.Second

func postgresConfig(source string) (*pgconn.Config, error) {
	source, err := PostgresURL(source)
	if err != nil {
		return nil, err
	}
	config, _, err := pgclient.Parse(source)
	if err != nil {
		return nil, ErrURL
	}
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, defaultConnectTimeout)
	return config, nil
}
