// Package selfcheck has a server test itself from the outside, for "keelson status".
//
// A store knows whether it can commit. It cannot know whether a new client could connect, whether a member could connect again,
// or whether the files on the disk would start the server. Open connections and loaded files hide those faults until the next
// restart. The checks here find them earlier, and change nothing. [Observer] describes the server to the other machines.
package selfcheck

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/store"
)

// Server is a server with sockets of its own.
type Server struct {
	Front *front.Front
	// PeerTLS is zero unless the server is a member.
	PeerTLS front.PeerTLS
	// Keeper is nil without --pki-dir.
	Keeper *pki.Keeper
	// AdvertiseBound is set if the server advertises its sockets, and not the URLs in its flags.
	AdvertiseBound bool
}

// AddConnections adds the evidence about certificates and new connections.
func (s Server) AddConnections(to *store.Offer) {
	f, group := s.Front.Network.Flags, s.Front.Store.Group
	all := certificateFiles{reload: s.reloadUnlessKept, kept: f.PKIDir != "", setUpDir: SetUpDir(f)}
	all.add(f.ClientTLS, slices.Concat(f.ListenClientURLs, f.ListenClientHTTPURLs, f.ListenMetricsURLs))
	all.add(f.PeerTLS, f.ListenPeerURLs)
	to.Check(all.check)

	urls := newClientProof(f, func() (front.Endpoints, bool) { return s.Front.Endpoints, s.Front.Accepting() })
	urls.advertiseBound, urls.atLimit = s.AdvertiseBound, s.Front.AtLimit
	to.Prove(condition.None, "the client URLs", urls.proof())
	to.Prove(condition.Restart, "the TLS files", func(context.Context, condition.Effort) condition.Evidence {
		return condition.KeptUnless(all.unusable()...)
	})

	// An expired peer certificate matters only if there are peers, and the proof of the peer URLs then finds it.
	var clients certificateFiles
	clients.add(config.TLS{CertFile: f.ClientTLS.CertFile, TrustedCAFile: f.ClientTLS.TrustedCAFile}, slices.Concat(f.ListenClientURLs, f.ListenClientHTTPURLs))
	unexpired := clients.proveValid(func() front.Endpoints { return s.Front.Endpoints })
	if len(clients.chains) > 0 {
		to.Prove(condition.Serves, "the TLS files", unexpired)
		to.Prove(condition.Restart, "the TLS files", unexpired)
	}
	if c, ok := group.(*cluster.Cluster); ok {
		to.Prove(condition.Restart, "the peer URLs", s.provePeerURLs(c))
	}
	if s.Keeper != nil {
		to.Prove(condition.Restart, "the --pki-dir", s.proveKeeper)
	}
}

func (s Server) proveKeeper(context.Context, condition.Effort) condition.Evidence {
	if c, failing := s.Keeper.Failure(); failing {
		return condition.KeptUnless(c)
	}
	return condition.KeptUnless()
}

// reloadUnlessKept returns why the server does not use the TLS files on the disk. It leaves a failure that the keeper reports to the
// keeper, whose plan fits these files.
func (s Server) reloadUnlessKept() error {
	err := s.PeerTLS.Check()
	files := s.Front.Network.Flags.ClientTLS
	if replacedAtStart := files.SelfSigns() && files.TrustedCAFile == ""; !replacedAtStart {
		err = cmp.Or(err, s.Front.Endpoints.CheckTLS())
	}
	if err != nil && s.Keeper != nil {
		if _, failing := s.Keeper.Failure(); failing {
			return nil
		}
	}
	return err
}

// HostCertificates returns the check of a host's own certificate, and of the CAs of its administrators.
func HostCertificates(flags *config.Options, clients front.Endpoints) condition.Check {
	files := certificateFiles{authorities: []string{flags.AdminCAFile}, reload: clients.CheckTLS}
	files.add(flags.ClientTLS, flags.ListenClientURLs)
	return files.check
}

// HostServes returns a host's evidence for condition.Serves. It holds for all its stores.
func HostServes(flags *config.Options, clients front.Endpoints) condition.Proof {
	return certificateFiles{chains: []string{flags.ClientTLS.CertFile}}.proveValid(func() front.Endpoints { return clients })
}

// HostURLs returns the test of new connections to a host.
func HostURLs(flags *config.Options, clients front.Endpoints) condition.Proof {
	return newClientProof(flags, func() (front.Endpoints, bool) { return clients, true }).proof()
}

// packagedService is the unit that the packages install.
const packagedService = "keelson"

// SiteOf says how the server is run, so that a remedy can name its file of settings and its service.
func SiteOf(o *config.Options, ownsProcess bool) remedy.Site {
	site := remedy.Site{Name: o.Name, File: config.AbsoluteIfSet(o.ConfigFile)}
	isService := o.Machine.Unit == packagedService || o.Machine.Network == nil && RunsAsService()
	if ownsProcess && isService {
		site.Service = packagedService
		site.Alike = o.PKIDir != ""
	}
	return site
}

// ClientOf describes a server for the plans about its database.
func ClientOf(o *config.Options) diagnose.Client {
	return diagnose.Client{PasswordFile: config.AbsoluteIfSet(o.DatastorePasswordFile)}
}

// InstallationOf recognizes the layouts of package installed.
func InstallationOf(site remedy.Site, pkiDir string) selfmanage.Installation {
	dir := filepath.Dir(site.File)
	switch invited := pkiDir != "" && filepath.Base(site.File) == "keelson.yaml"; {
	case invited && dir == filepath.Dir(config.AbsoluteIfSet(pkiDir)):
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

// SetUpDir returns the --dir of keelson init or keelson join. It returns "" if they have used the package's places, or were not used.
func SetUpDir(o *config.Options) string {
	return InstallationOf(remedy.Site{File: config.AbsoluteIfSet(o.ConfigFile)}, o.PKIDir).Dir
}

// CorrectSettings returns the step for a mistake that the condition's text describes.
func CorrectSettings(o *config.Options) remedy.Step {
	if o.ConfigFile == "" {
		return remedy.Correct("the server's flags")
	}
	return remedy.Correct(restore.Absolute(o.ConfigFile))
}
