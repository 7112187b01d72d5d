package process

import (
	"context"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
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

func (p *Process) show(text serverinfo.Info) error {
	if len(text.Endpoints) == 0 {
		text.Reason, text.WaitsFor = p.waiting.lastReason()
		text.Spare = p.waiting.isSpare()
	} else if id := p.Store().Data.Index().Identity().Store; id != 0 && p.opts.BackupContinuous != 0 {
		text.Settings.Backup.Store = archive.StoreID(id).String()
	}
	text.Conditions = shownConditions(p.conditions.All())
	return p.plate.Show(text)
}

func shownConditions(all []condition.Condition) (shown []serverinfo.Condition) {
	for _, c := range all {
		text, command := c.Released()
		shown = append(shown, serverinfo.Condition{
			Name: string(c.Name), Severity: string(c.Name.Kind().Severity), Since: c.Since, Text: c.Text, Remedy: text, Command: command, Plan: c.Plan.Encode(),
		})
	}
	return shown
}

func (p *Process) boundEndpoints() (urls []string) {
	sockets := p.Sockets()
	for i, u := range p.endpoints.grpcURLs() {
		address := sockets[i].String()
		if _, unix := sockets[i].(*net.UnixAddr); unix && !strings.HasPrefix(address, "@") {
			address = absoluteIfSet(address)
		}
		urls = append(urls, u.Scheme+"://"+address)
	}
	return urls
}

// ShowNameplate leads the commands on this machine to the admin socket, until remove is called.
func (h *Hosting) ShowNameplate() (remove func()) {
	plate := new(serverinfo.File)
	text := serverinfo.Info{Name: h.opts.Name, Host: true, Endpoints: []string{"unix://" + absoluteIfSet(AdminSocket(h.opts))}}
	text.Settings = &serverinfo.Settings{Backup: shownBackupOf(&h.opts)}
	if err := plate.Show(text); err != nil {
		h.host.Logger.Info(noNameplate, "error", err)
	}
	return plate.Remove
}

func absoluteIfSet(path string) string {
	if path == "" {
		return ""
	}
	return restore.Absolute(path)
}
