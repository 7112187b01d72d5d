package datastore

import (
	"net/url"
	"strings"
)

// PublicURL returns a database's URL with only those parts that are known to hold no secret. It returns "" if that is not certain.
func PublicURL(text string) string {
	u, err := url.Parse(text)
	if err != nil || u.Scheme == "" || u.Opaque != "" || strings.Contains(u.Path+u.RawQuery+u.Fragment, "@") {
		return ""
	}
	kept := url.Values{}
	for _, name := range []string{"host", "port", "user", "dbname", "sslmode", "sslrootcert", "sslcert", "sslkey", "passfile", "target_session_attrs", "search_path"} {
		if value := u.Query().Get(name); value != "" {
			kept.Set(name, value)
		}
	}
	if u.RawQuery, u.Fragment = strings.ReplaceAll(kept.Encode(), "+", "%20"), ""; u.User != nil {
		u.User = url.User(u.User.Username())
	}
	return u.String()
}
