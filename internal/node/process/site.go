package process

import (
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/status/diagnose"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// packagedService is the unit that the packages install.
const packagedService = "keelson"

// siteOf says how the server is run, so that a remedy can name its file of settings and its service.
func siteOf(o *config.Options, host Host) remedy.Site {
	site := remedy.Site{Name: o.Name, File: absoluteIfSet(o.ConfigFile), Spellings: host.Spellings}
	isService := o.Machine.Unit == packagedService || o.Machine.Network == nil && RunsAsService()
	if host.OwnsProcess && isService {
		site.Service = packagedService
		site.Alike = o.PKIDir != ""
		if u, err := user.Current(); err == nil && u.Uid != "0" {
			site.User, site.Dirs = u.Username, ownDirs(o)
		}
	}
	return site
}

// ownDirs returns the directories of the settings, the keys and the data.
func ownDirs(o *config.Options) (dirs []string) {
	all := []string{o.PKIDir, o.DataDir, o.WALDir}
	if o.ConfigFile != "" {
		all = slices.Insert(all, 0, filepath.Dir(o.ConfigFile))
	}
	for _, dir := range all {
		if dir != "" && (dir != o.DataDir || hasFiles(o)) {
			dirs = append(dirs, restore.Absolute(dir))
		}
	}
	return dirs
}

// clientOf describes a server for the plans about its database.
func clientOf(o *config.Options) diagnose.Client {
	return diagnose.Client{PasswordFile: absoluteIfSet(o.DatastorePasswordFile)}
}

// installationOf recognizes the layouts of package installed.
func installationOf(site remedy.Site, pkiDir string) selfmanage.Installation {
	dir := filepath.Dir(site.File)
	switch invited := pkiDir != "" && filepath.Base(site.File) == "keelson.yaml"; {
	case invited && dir == filepath.Dir(absoluteIfSet(pkiDir)):
		return selfmanage.Installation{Dir: dir}
	case site.Service != "", invited && strings.HasSuffix(dir, "/etc/keelson"):
		return selfmanage.Installation{Packaged: true}
	case invited: // the certificates were moved
		return selfmanage.Installation{Dir: dir}
	}
	return selfmanage.Installation{}
}

// RunsAsService reports whether this process belongs to the system's keelson.service.
func RunsAsService() bool {
	groups, _ := os.ReadFile("/proc/self/cgroup") // other systems have no systemd
	return strings.Contains(string(groups), "/"+packagedService+".service\n") && !strings.Contains(string(groups), "/user@")
}

// setUpDir returns the --dir of keelson init or keelson join. It returns "" if they have used the package's places, or were not used.
func setUpDir(o *config.Options) string {
	return installationOf(remedy.Site{File: absoluteIfSet(o.ConfigFile)}, o.PKIDir).Dir
}

// correctSettings returns the step for a mistake that the condition's text describes.
func correctSettings(o *config.Options) remedy.Step {
	if o.ConfigFile == "" {
		return remedy.Correct("the server's flags")
	}
	return remedy.Correct(restore.Absolute(o.ConfigFile))
}

func storageOf(o *config.Options) string {
	if usesDatabase(o) {
		return remedy.Database
	}
	return absoluteIfSet(o.DataDir)
}

// placesOf returns the directories of the backup and of the witness. Unlike a bucket, a mount can block a check without a limit.
func placesOf(o *config.Options) (dirs []string) {
	if place := o.BackupDestination(); place.IsSet() && !place.InBucket() {
		dirs = append(dirs, place.Absolute().Dir())
	}
	if filepath.IsAbs(o.Witness) {
		dirs = append(dirs, o.Witness)
	}
	return slices.Compact(dirs)
}

// addressSettingsOf returns the settings that may have an address of the machine.
func addressSettingsOf(o *config.Options) addressSettings {
	s := addressSettings{
		bySetUp: o.PKIDir != "", correct: correctSettings(o),
		listenHTTPURLs: o.ListenClientHTTPURLs, listenMetricsURLs: o.ListenMetricsURLs,
	}
	if hasFiles(o) {
		s.peerTLS, s.listenPeerURLs, s.advertisePeerURLs = o.PeerTLS, o.ListenPeerURLs, o.AdvertisePeerURLs
		s.peers, s.initialCluster = o.Peers, o.InitialCluster
	}
	return s
}
