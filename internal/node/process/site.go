package process

import (
	"os"
	"strings"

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

func runsAsService() bool {
	groups, _ := os.ReadFile("/proc/self/cgroup") // other systems have no systemd
	return strings.Contains(string(groups), "/"+packagedService+".service\n")
}
