package pgclient

import (
	"regexp"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// pathOption matches search_path in the parameter "options", where a backslash escapes a space.
var pathOption = regexp.MustCompile(`(?i)(?:^|\s)(?:-c\s*|--)search[_-]path=((?:\\.|[^\s\\])*)`)

// SearchPath returns the search path that config asks for, or "".
func SearchPath(config *pgconn.Config) (path string) {
	for name, value := range config.RuntimeParams {
		if strings.EqualFold(name, "search_path") {
			return value
		}
	}
	for _, m := range pathOption.FindAllStringSubmatch(config.RuntimeParams["options"], -1) {
		path = strings.ReplaceAll(m[1], `\`, "")
	}
	return path
}
