package process

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/selfcheck"
	"github.com/keelson-io/keelson/internal/status/nameplate"
	"github.com/keelson-io/keelson/server/config"
)

// This file describes a server to the commands on its machine.

const (
	// nameplateInterval is how often a server copies its conditions to its nameplate.
	nameplateInterval = time.Second

	noNameplate = "commands on this machine will not find the server without flags"
)

// keepShowing keeps the nameplate up to date until stop is called. It shows the endpoints that are bound at the call.
// A server that has them shows its conditions too, because it may refuse every call, or every login.
func (p *Process) keepShowing(ctx context.Context) (stop func()) {
	text := nameplateOf(&p.opts)
	text.Endpoints = p.boundEndpoints()
	if err := p.show(text); err != nil {
		p.logger.Info(noNameplate, "error", err)
	}
	ctx, cancel := context.WithCancel(ctx)
	var showing sync.WaitGroup
	showing.Go(func() {
		for wait.Sleep(ctx, nameplateInterval) {
			_ = p.show(text) // the next round tries again
		}
	})
	return func() {
		cancel()
		showing.Wait()
	}
}

func (p *Process) show(text nameplate.Text) error {
	if len(text.Endpoints) == 0 {
		text.Reason, text.WaitsFor = p.waiting.LastReason()
		text.Spare = p.waiting.IsSpare()
	} else if id := p.Store().Data.Index().Identity().Store; id != 0 && p.opts.BackupContinuous != 0 {
		text.Settings.Backup.Store = archive.StoreID(id).String()
	}
	text.Conditions = selfcheck.ShownConditions(p.conditions.All())
	return p.plate.Show(text)
}

func (p *Process) boundEndpoints() (urls []string) {
	if p.front == nil {
		return nil
	}
	sockets := p.Sockets()
	for i, u := range p.front.Endpoints.GRPCURLs() {
		address := sockets[i].String()
		if _, unix := sockets[i].(*net.UnixAddr); unix && !strings.HasPrefix(address, "@") {
			address = config.AbsoluteIfSet(address)
		}
		urls = append(urls, u.Scheme+"://"+address)
	}
	return urls
}

// ShowNameplate leads the commands on this machine to the admin socket, until remove is called.
func (h *Hosting) ShowNameplate() (remove func()) {
	plate := new(nameplate.Plate)
	text := nameplate.Text{Name: h.opts.Name, Host: true, Endpoints: []string{"unix://" + config.AbsoluteIfSet(AdminSocket(h.opts))}}
	text.Settings = &nameplate.Settings{Backup: shownBackupOf(&h.opts)}
	if err := plate.Show(text); err != nil {
		h.host.Logger.Info(noNameplate, "error", err)
	}
	return plate.Remove
}

func nameplateOf(o *config.Options) nameplate.Text {
	text := nameplate.Text{
		Name:             o.Name,
		ClientURLs:       slices.Concat(o.ListenClientURLs.Strings(), o.AdvertiseClientURLs.Strings()),
		ClientCAFile:     config.AbsoluteIfSet(o.ClientTLS.TrustedCAFile),
		RootPasswordFile: config.AbsoluteIfSet(o.InitialRootPasswordFile),
		Settings:         shownSettingsOf(o),
	}
	add := func(cert, key string) {
		if cert != "" {
			text.KeyPairs = append(text.KeyPairs, nameplate.KeyPair{CertFile: config.AbsoluteIfSet(cert), KeyFile: config.AbsoluteIfSet(key)})
		}
	}
	for _, t := range []config.TLS{o.ClientTLS, o.PeerTLS} {
		add(t.ClientCertFile, t.ClientKeyFile)
		add(t.CertFile, t.KeyFile)
	}
	return text
}

func shownSettingsOf(o *config.Options) *nameplate.Settings {
	s := &nameplate.Settings{Peers: o.Peers, Backup: shownBackupOf(o), PKIDir: config.AbsoluteIfSet(o.PKIDir)}
	switch {
	case o.HasFiles():
		s.DataDir = config.AbsoluteIfSet(o.DataDir)
		s.WALDir = config.AbsoluteIfSet(o.WALDir)
	case !o.InMemory():
		s.Database = &nameplate.Database{URL: datastore.PublicURL(o.Datastore), Name: o.DatastoreName, PasswordFile: config.AbsoluteIfSet(o.DatastorePasswordFile)}
	}
	return s
}

func shownBackupOf(o *config.Options) nameplate.Backup {
	d := o.BackupDestination().Pinned() // a command cannot read the server's profile
	// A server refuses a secret in these flags, but its nameplate may be up before that.
	if d.Access().S3.HasLogin() || agekeys.HasSecret(o.BackupIdentityFile) || slices.ContainsFunc(o.BackupRecipients, agekeys.HasSecret) {
		return nameplate.Backup{}
	}
	b := nameplate.BackupIn(d)
	b.Store, b.IdentityFile = o.BackupStore, config.AbsoluteIfSet(o.BackupIdentityFile)
	b.Recipients, b.Unencrypted = o.BackupRecipients, o.BackupUnencrypted
	return b
}
