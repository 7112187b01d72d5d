package admin

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
)

// List implements keelson.v1.Stores.
func (s *Service) List(ctx context.Context, r *adminpb.StoreListRequest) (_ *adminpb.StoreListResponse, err error) {
	var answers map[string]condition.Answer
	if r.GetProveMs() > 0 {
		answers = s.host.Prove(ctx, time.Duration(r.ProveMs)*time.Millisecond)
	}
	if r.GetCheckMs() > 0 {
		bounded, cancel := context.WithTimeout(ctx, time.Duration(r.CheckMs)*time.Millisecond)
		defer cancel()
		s.host.Check(bounded)
	}
	all := s.host.Listing()
	if !r.GetApplied() {
		if all, err = s.catalog.Read(ctx, 0); err != nil {
			return nil, unavailable(err)
		}
	}
	stats := s.host.Stats()
	resp := &adminpb.StoreListResponse{Host: s.hostInfo(all, stats)}
	ofHost := s.host.Health().Conditions
	for _, name := range names(all) {
		info := summary(all.Stores[name])
		info.Use = use(stats, name)
		holding := conditionsOf(all.Stores[name], stats[name])
		if answer, ok := answers[name]; ok {
			info.Promises = health.PromiseMessages(answer.Despite(slices.Concat(holding, ofHost)))
		}
		setConditions(info, holding)
		resp.Stores = append(resp.Stores, info)
	}
	return resp, nil
}

// Show implements keelson.v1.Stores.
func (s *Service) Show(ctx context.Context, r *adminpb.StoreRequest) (*adminpb.StoreInfo, error) {
	e, _, err := s.read(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	info, stats := s.describe(e), s.host.Stats()
	setConditions(info, conditionsOf(e, stats[e.Name]))
	info.Use = use(stats, e.Name)
	if e.State == catalog.Damaged {
		info.Use = &adminpb.StoreUse{LastError: DamageAdvice}
	}
	return info, nil
}

func summary(e *catalog.Entry) *adminpb.StoreInfo {
	info := &adminpb.StoreInfo{
		Name: e.Name, Id: e.ID, Location: e.Location, State: string(e.State), Replacing: e.Replacing.Location != "", Created: e.Created.Unix(),
		Quota: e.Quota, ClientNames: e.ClientNames, OwnAuthority: e.ClientCA != "", ServerNames: e.ServerNames,
		Conditions: shownConditions(e.Name, Conditions(e)),
	}
	if e.State == catalog.Deleted {
		info.KeptUntil = keptUntil(e.DeletedAt)
	}
	return info
}

func keptUntil(since time.Time) int64 { return since.Add(catalog.KeepDeleted).Unix() }

// describe returns all that may be shown of an entry, without its use. It returns nil if the entry is no store.
func (s *Service) describe(e *catalog.Entry) *adminpb.StoreInfo {
	if e == nil || tombstone(e) {
		return nil
	}
	info := summary(e)
	info.Authorities = certificates(e.ClientCA)
	if chain := certificates(e.ServerCert); len(chain) > 0 {
		info.ServerCertificate = chain[0]
	}
	for _, r := range e.Retired {
		if !r.Due {
			info.Retired = append(info.Retired, &adminpb.StoreRetired{Location: r.Location, KeptUntil: keptUntil(r.Since), Incomplete: r.Filling})
		}
	}
	if e.Location != "" {
		data, backup := s.host.Describe(e)
		info.DataFlags, info.BackupFlags = validAll(data), validAll(backup)
	}
	return info
}

func use(stats map[string]Stats, name string) *adminpb.StoreUse {
	st, ok := stats[name]
	if !ok || st.Idle {
		return nil
	}
	if st.BackupFailing && st.LastError == "" {
		st.LastError = "the store's backup fails: see the host's log"
	}
	return &adminpb.StoreUse{
		Loaded: st.Loaded, Connections: int64(st.Connections), Revision: st.Revision, Keys: st.Keys, Bytes: st.Bytes, Quota: st.Quota,
		Alarms: st.Alarms, Requests: st.Requests, Writes: st.Writes, LastError: valid(st.LastError),
	}
}

// valid makes text fit a string of protobuf. Otherwise one store's binary key, quoted in an error, would fail the list of all stores.
func valid(text string) string { return strings.ToValidUTF8(text, "\ufffd") }

func validAll(texts []string) (list []string) {
	for _, text := range texts {
		list = append(list, valid(text))
	}
	return list
}

// certificates describes the certificates in PEM text.
func certificates(text string) (list []*adminpb.StoreCertificate) {
	for _, cert := range ParseCertificates(text) {
		list = append(list, &adminpb.StoreCertificate{
			Subject: valid(cert.Subject.String()), Expires: cert.NotAfter.Unix(), Sha256: fmt.Sprintf("%x", sha256.Sum256(cert.Raw)),
		})
	}
	return list
}

// ParseCertificates returns the certificates in the PEM text of an entry.
func ParseCertificates(text string) (list []*x509.Certificate) {
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		if cert, err := x509.ParseCertificate(block.Bytes); err == nil {
			list = append(list, cert)
		}
	}
	return list
}
