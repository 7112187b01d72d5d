// Package release knows Keelson's version. deploy/tools/release names the packages, the image and the chart after the same file.
package release

import (
	_ "embed"
	"strings"
)

//go:embed VERSION
var version string

// Version returns a version such as v0.5.0.
func Version() string { return strings.TrimSpace(version) }
