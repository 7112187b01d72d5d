package process

import (
	"os"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// packagedService is the unit that the packages install.
const packagedService = "keelson"

// siteOf says how the server is run, so that a remedy can name its file of settings and its service.
func siteOf(o *config.Options, host Host) remedy.Site {
	site := remedy.Site{Name: o.Name, File: absoluteIfSet(o.ConfigFile), Spellings: host.Spellings}
	if host.OwnsProcess && o.Machine.Network == nil && runsAsService() {
		site.Service = packagedService
		site.Alike = o.PKIDir != ""
	}
	return site
}

// installationOf recognizes the layouts of package installed.
func installationOf(site remedy.Site, pkiDir string) selfmanage.Installation {
	dir := filepath.Dir(site.File)
	switch invited := pkiDir != "" && filepath.Base(site.File) == "keelson.yaml"; {
	case invited && dir == filepath.Dir(absoluteIfSet(pkiDir)):
		return selfmanage.Installation{Dir: dir}
	case site.Service != "", invited && strings.HasSuffix(dir, "/etc/keelson"):
		return selfmanage.Installation{Packaged: true}
	}
	return selfmanage.Installation{}
}

func runsAsService() bool {
	groups, _ := os.ReadFile("/proc/self/cgroup") // other systems have no systemd
	return strings.Contains(string(groups), "/"+packagedService+".service\n")
}
