package server

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/serverinfo"
)

// This file describes a server to the commands on its machine.

const (
	// infoInterval is how often a server copies its conditions to its serverinfo.
	infoInterval = time.Second

	noInfoFile = "commands on this machine will not find the server without flags"
)

// keepShowing keeps the server info file up to date until stop is called. It shows the endpoints that are bound at the call.
// A server that has them shows its conditions too, because it may refuse every call, or every login.
func (p *Process) keepShowing(ctx context.Context) (stop func()) {
	text := serverInfoOf(&p.opts)
	text.Endpoints = p.boundEndpoints()
	if err := p.show(text); err != nil {
		p.logger.Info(noInfoFile, "error", err)
	}
	ctx, cancel := context.WithCancel(ctx)
	var showing sync.WaitGroup
	showing.Go(func() {
		for wait.Sleep(ctx, infoInterval) {
			_ = p.show(text) // the next round tries again
		}
	})
	return func() {
		cancel()
		showing.Wait()
	}
}

func (p *Process) show(text serverinfo.Info) error {
	if len(text.Endpoints) == 0 {
		text.Reason, text.WaitsFor = p.waiting.LastReason()
		text.Spare = p.waiting.IsSpare()
	} else if id := p.Store().Data.Index().Identity().Store; id != 0 && p.opts.BackupContinuous != 0 {
		text.Settings.Backup.Store = archive.StoreID(id).String()
	}
	text.Conditions = p.conditions.All()
	return p.info.Show(text)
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

// ShowServerInfo leads the commands on this machine to the admin socket, until remove is called.
func (h *Hosting) ShowServerInfo() (remove func()) {
	info := new(serverinfo.File)
	text := serverinfo.Info{Name: h.opts.Name, Host: true, Endpoints: []string{"unix://" + config.AbsoluteIfSet(AdminSocket(h.opts))}}
	text.Settings = &serverinfo.Settings{Backup: shownBackupOf(&h.opts)}
	if err := info.Show(text); err != nil {
		h.env.Logger.Info(noInfoFile, "error", err)
	}
	return info.Remove
}

func serverInfoOf(o *config.Options) serverinfo.Info {
	text := serverinfo.Info{
		Name:             o.Name,
		ClientURLs:       slices.Concat(o.ListenClientURLs.Strings(), o.AdvertiseClientURLs.Strings()),
		ClientCAFile:     config.AbsoluteIfSet(o.ClientTLS.TrustedCAFile),
		RootPasswordFile: config.AbsoluteIfSet(o.InitialRootPasswordFile),
		Settings:         shownSettingsOf(o),
	}
	add := func(cert, key string) {
		if cert != "" {
			text.KeyPairs = append(text.KeyPairs, serverinfo.KeyPair{CertFile: config.AbsoluteIfSet(cert), KeyFile: config.AbsoluteIfSet(key)})
		}
	}
	for _, t := range []config.TLS{o.ClientTLS, o.PeerTLS} {
		add(t.ClientCertFile, t.ClientKeyFile)
		add(t.CertFile, t.KeyFile)
	}
	return text
}

func shownSettingsOf(o *config.Options) *serverinfo.Settings {
	s := &serverinfo.Settings{Peers: o.Peers, Backup: shownBackupOf(o), PKIDir: config.AbsoluteIfSet(o.PKIDir)}
	switch {
	case o.HasFiles():
		s.DataDir = config.AbsoluteIfSet(o.DataDir)
		s.WALDir = config.AbsoluteIfSet(o.WALDir)
	case !o.InMemory():
		s.Database = &serverinfo.Database{URL: datastore.PublicURL(o.Datastore), Name: o.DatastoreName, PasswordFile: config.AbsoluteIfSet(o.DatastorePasswordFile)}
	}
	return s
}

func shownBackupOf(o *config.Options) serverinfo.Backup {
	d := o.BackupDestination().Pinned() // a command cannot read the server's profile
	// A server refuses a secret in these flags, but its server info file may be up before that.
	if d.Access().S3.HasLogin() || agekeys.HasSecret(o.BackupIdentityFile) || slices.ContainsFunc(o.BackupRecipients, agekeys.HasSecret) {
		return serverinfo.Backup{}
	}
	b := serverinfo.BackupIn(d)
	b.Store, b.IdentityFile = o.BackupStore, config.AbsoluteIfSet(o.BackupIdentityFile)
	b.Recipients, b.Unencrypted = o.BackupRecipients, o.BackupUnencrypted
	return b
}
