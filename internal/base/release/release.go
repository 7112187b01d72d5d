// Package release knows Keelson's version. deploy/tools/release names the packages, the image and the chart after the same file.
package release

import (
	_ "embed"
	"errors"
	"fmt"
	"strings"
)

//go:embed VERSION
var version string

// Version returns a version such as v0.5.0.
func Version() string { return strings.TrimSpace(version) }

// ErrTooOld means that another server runs a release with which this one cannot share a store. A cluster rolls from one release to the next.
var ErrTooOld = errors.New("runs a release of Keelson before 0.6")

// TooOld returns ErrTooOld for a server, such as "the member a", with the ways to upgrade.
func TooOld(server string) error {
	return fmt.Errorf("%s %w, and cannot work with %s. Upgrade all servers to 0.6 first, one at a time. "+
		"Or stop all servers and upgrade them together, because each release opens the data of all earlier ones", server, ErrTooOld, Version())
}
