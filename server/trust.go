package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects the keeper of --pki-dir. Without that flag setup.keeper is nil.

// openKeeper returns nil without --pki-dir. It must be called before anything reads the TLS files, because the keeper may renew them.
func (s *setup) openKeeper(describe func(context.Context, pki.Question) pki.Description) (_ *pki.Keeper, err error) {
	f := &s.opts
	if f.PKIDir == "" {
		return nil, nil
	}
	o := keeperOptionsOf(f)
	o.Logger, o.Conditions, o.Settings, o.Describe = s.logger, s.conditions, s.sharedSettings, describe
	if o.Backup, err = backups.Open(f); err != nil {
		return nil, err
	}
	keeper, err := pki.OpenKeeper(o)
	if err != nil {
		return nil, fmt.Errorf("--pki-dir: %w", err)
	}
	s.atClose(infallible(keeper.Close))
	return keeper, nil
}

// keeperOptionsOf returns the options that follow from the flags alone.
func keeperOptionsOf(f *config.Options) pki.KeeperOptions {
	// The URLs are sorted, so one with http comes first. Validate has seen one with https.
	secure := slices.IndexFunc(f.AdvertiseClientURLs, func(u url.URL) bool { return u.Scheme == "https" })
	o := pki.KeeperOptions{
		Dir: f.PKIDir, Self: pki.Self{Name: f.Name, Address: trust.Address{ClientURL: f.AdvertiseClientURLs[secure].String()}},
		Witness: f.Witness != "", Machine: f.Machine,
		SetUpDir: selfcheck.SetUpDir(f),
	}
	if f.Peers != "" {
		o.Self.PeerURL = f.AdvertisePeerURLs[0].String()
	}
	for _, u := range f.AdvertiseClientURLs {
		if host := front.CertifiedHost(u); host != "" {
			o.Hosts = append(o.Hosts, host)
		}
	}
	return o
}

// SelfOf returns the name and the addresses of a server with --pki-dir.
func SelfOf(f *config.Options) pki.Self { return keeperOptionsOf(f).Self }

// markBegun records in --pki-dir that this machine has had a store. A later start without data then waits, and does not begin empty.
func (s *setup) markBegun(ctx context.Context) error {
	if s.keeper == nil {
		return nil
	}
	if err := pki.ForbidBeginning(s.opts.PKIDir); err != nil {
		return fmt.Errorf("--pki-dir: %w", err)
	}
	s.keeper.AwaitBackup(ctx)
	return nil
}

// sharedSettings returns the settings for a new machine. The keeper asks only while it follows the store's log.
func (s *setup) sharedSettings() ([]byte, error) {
	o := s.opts
	if r := s.loaded.Load().Data.Index().Standby(); r.Phase == mvcc.Owner && !r.Unfenced { // the old source's files may be gone
		o.StandbyOf, o.StandbyCAFile, o.StandbyCertFile, o.StandbyKeyFile = "", "", "", ""
	}
	return config.EncodeShared(o, os.Getenv)
}

// trustAttachment lets the keeper follow the record in the log. A server without a keeper may still lead those that have one.
func (s *setup) trustAttachment() store.Attachment {
	attachment := store.Attachment{AtLeader: map[string]store.LeadersPart{swapTrustMethod: answerSwapTrust}}
	k := s.keeper
	if k == nil {
		return attachment
	}
	var last string
	attachment.Observe = func(u sqllog.Update) {
		if u.Index != nil && (u.Members || u.Index.Trust() != last) {
			last = u.Index.Trust()
			k.Changed()
		}
	}
	attachment.Run = s.followRecord
	attachment.Span = store.WithFront
	return attachment
}

// followRecord is a task of the store. An evicted server begins again, and then waits.
func (s *setup) followRecord(ctx context.Context) error {
	loaded := s.loaded.Load()
	raft, _ := loaded.Group.(store.Replicated)
	err := s.keeper.Follow(ctx, trustLog{loaded, raft})
	if errors.Is(err, pki.ErrEvicted) {
		return &start.Transition{To: start.Member, Why: err.Error()}
	}
	return err
}

// swapTrustMethod names the call with which a server has the leader replace the record.
const swapTrustMethod = "/keelson.peer.v1.Peer/SwapTrust"

// trustLog reads and replaces the record of machines and certificates in the store's log. It implements pki.Log.
type trustLog struct {
	store *store.Store
	raft  store.Replicated // nil on a shared log
}

// Latest returns the record and the members' names, from one index.
func (t trustLog) Latest() (record string, members []string) {
	ix := t.store.Data.Index()
	if t.raft != nil {
		for _, m := range ix.Members() {
			members = append(members, m.Name)
		}
	}
	return ix.Trust(), members
}

// Current returns the record with every committed change.
func (t trustLog) Current(ctx context.Context) (string, error) {
	ix, err := t.store.Data.Linearizable(ctx)
	if err != nil {
		return "", err
	}
	return ix.Trust(), nil
}

// HasLeader reports whether the store can be expected to write.
func (t trustLog) HasLeader() bool { return t.store.Group.HasLeader() }

// Removing reports whether Raft still counts a member that the log no longer has.
func (t trustLog) Removing() bool { return t.raft != nil && t.raft.Removing() }

// Reaches reports whether the member of that name is connected.
func (t trustLog) Reaches(name string) bool {
	return t.raft != nil && slices.ContainsFunc(t.store.Data.Index().Members(), func(m *mvcc.Member) bool {
		return m.Name == name && !t.raft.ActiveSince(m.ID).IsZero()
	})
}

// Swap replaces the record, unless it differs from old. After an error the outcome is unknown.
func (t trustLog) Swap(ctx context.Context, old, next string) (bool, error) {
	request, _ := json.Marshal(&mvcc.SwapTrust{Old: old, New: next}) // it has only text
	response, err := t.store.AtLeader(ctx, swapTrustMethod, request)
	return len(response) > 0, err
}

// answerSwapTrust is the leader's part of trustLog.Swap. The response is empty if the record has changed meanwhile.
func answerSwapTrust(ctx context.Context, data *sqllog.Store, request []byte) (response []byte, _ error) {
	r := new(mvcc.SwapTrust)
	if err := json.Unmarshal(request, r); err != nil {
		return nil, err
	}
	resp, err := data.Do(ctx, r, len(r.New))
	if swapped, _ := resp.(bool); swapped {
		response = []byte{1}
	}
	return response, err
}
