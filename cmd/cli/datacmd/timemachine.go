package datacmd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file serves a past state of a store as an etcd endpoint. It must not know where the past is kept: it is given a read-only log.
//
//   - The past is never written. New entries are in memory, on top of it (overlay.go).
//   - The keys are those of the past until a client changes them. No lease expires, and nothing compacts by itself.
//   - The server has its own cluster ID and token key. It has no peers, no data directory and no backups.
//   - Only clients make it read values. There is no patrol, and a compaction computes no hash.
//   - An address that other machines can reach asks for a client certificate or for a login.

// defaultAtQuota is how many bytes clients may write, unless Options.Quota says otherwise.
const defaultAtQuota = 256 << 20

// timeMachineOptions has all that can be chosen. Every other option of a server is fixed, so none can lead to a running store.
type timeMachineOptions struct {
	// URLs are the addresses to listen on. Required.
	URLs config.URLs
	// Dir is a private directory for a self-signed certificate, and for snapshots while they are sent. The caller removes it.
	Dir string
	// Quota is the memory for new writes, in bytes. When it is used up, the NOSPACE alarm is raised. Required.
	Quota int64
	// These fields are those of config.Options.
	TLS                          config.TLS
	CipherSuites                 []string
	TLSMinVersion, TLSMaxVersion string
}

// Validate returns an error if no past could be served with these options.
func (o *timeMachineOptions) Validate() error {
	if o.Quota <= 0 {
		return errors.New("--quota-backend-bytes must be above 0, because new writes are kept in memory")
	}
	flags := o.flags()
	return flags.Validate()
}

// Secure reports whether a URL uses TLS.
func (o *timeMachineOptions) Secure() bool { return slices.ContainsFunc(o.URLs, isSecureURL) }

// slowRequest is high. A request that fetches values from a bucket is slow, and that is no reason for a warning.
const slowRequest = time.Minute

func (o *timeMachineOptions) flags() config.Options {
	f := config.Default()
	f.Name = "time-machine"
	f.Datastore = config.DatastoreMemory
	f.DataDir = o.Dir
	f.SnapshotDir = o.Dir
	f.QuotaBackendBytes = o.Quota
	f.ListenClientURLs = o.URLs
	f.ListenPeerURLs = nil
	f.AdvertiseClientURLs = config.URLs{{Scheme: "unix", Path: "/unbound"}} // replaced when the sockets are bound
	f.ClientTLS = o.TLS
	f.CipherSuites = o.CipherSuites
	f.TLSMinVersion = o.TLSMinVersion
	f.TLSMaxVersion = o.TLSMaxVersion
	f.WarningApplyDuration = slowRequest
	f.WarningUnaryRequestDuration = slowRequest
	f.EnsureDefaults()
	f.AdvertisePeerURLs = nil // the default would name the peer port of a real server on this machine
	return f
}

// timeMachine is a server of the past. Call Run to serve, and Close at the end.
type timeMachine struct {
	*server.Past
	Access atAccess
}

// stopTimeout is how long a stopping server waits for requests in progress.
const stopTimeout = time.Second

// openTimeMachine loads the past and binds the sockets. The past must have no holes. The caller closes it after the Machine.
func openTimeMachine(ctx context.Context, past drivers.Log, o timeMachineOptions, logger *slog.Logger) (*timeMachine, error) {
	settings, err := loadSettings(ctx, past)
	if err != nil {
		return nil, err
	}
	access, err := o.access(settings.AuthEnabled())
	if err != nil {
		return nil, err
	}
	log, err := newOverlay(ctx, past)
	if err != nil {
		return nil, err
	}
	if err := liftRestrictions(ctx, log, settings, access); err != nil {
		return nil, err
	}
	flags := o.flags()
	// Any web page in a browser on this machine could use the JSON gateway of an open address.
	flags.EnableGRPCGateway = len(access.Open) == 0
	host := server.Environment{Logger: logger, OwnsProcess: true, AdvertiseBound: true, SocketMode: 0o600, StopTimeout: stopTimeout}
	p, err := server.OpenPast(ctx, flags, host, log)
	if err != nil {
		return nil, err
	}
	if err := settings.Standby().CheckWhole(p.Store().Data.Index().Rev); err != nil {
		return nil, errors.Join(fmt.Errorf("at this moment %w. Choose another moment", err), p.Close())
	}
	return &timeMachine{p, access}, nil
}

var errIdentity = errors.New("the backup holds a member or a token key, so its server could be taken for the real one: restore the backup instead")

// loadSettings returns an index that has only the alarms, the quotas, the authentication and the standby's record of the past.
func loadSettings(ctx context.Context, past drivers.Log) (*mvcc.Index, error) {
	b := mvcc.NewIndex().Edit(false)
	err := past.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i := range entries {
			switch entries[i].Kind {
			case mvcc.KindAlarm, mvcc.KindQuota, mvcc.KindAuth, mvcc.KindUser, mvcc.KindRole, mvcc.KindMember, mvcc.KindJoined,
				mvcc.KindStandby, mvcc.KindBarrier:
				if err := b.Load(entries[i : i+1]); err != nil {
					return err
				}
			}
		}
		return nil
	})
	ix := b.Index(drivers.End{})
	if err == nil && (len(ix.Members()) > 0 || len(ix.TokenKey()) > 0) {
		err = errIdentity
	}
	return ix, err
}

// liftRestrictions appends the entries that disarm the alarms and remove the quotas of the past, and that turn its authentication off if a says so.
func liftRestrictions(ctx context.Context, log *overlay, settings *mvcc.Index, a atAccess) error {
	var requests []any
	if record := settings.Standby(); record.Active() {
		requests = append(requests, &mvcc.Mirror{Expect: record, Next: new(mvcc.Standby)}) // the past of a standby serves its copy
	}
	for _, alarm := range settings.Alarms() {
		requests = append(requests, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: alarm.Member, Alarm: pb.AlarmType(alarm.Type)})
	}
	for _, q := range settings.Quotas() {
		requests = append(requests, &mvcc.Quota{Prefix: q.Prefix, Each: q.Each, Exact: q.Exact})
	}
	if a.Lifted {
		requests = append(requests, &mvcc.DisableAuth{})
	}
	if len(requests) == 0 {
		return nil
	}
	b, results := mvcc.Evaluate(settings, mvcc.Env{Callers: slices.Repeat([]*mvcc.Caller{mvcc.ServerItself}, len(requests))}, requests)
	for _, r := range results {
		if r.Err != nil {
			return fmt.Errorf("lift the alarms, the quotas and the login of the past: %w", r.Err)
		}
	}
	batch := &drivers.Batch{Time: time.Now(), Entries: b.Entries()}
	_, _ = rand.Read(batch.ID[:]) // it never fails
	return log.Append(ctx, log.end, batch)
}

// reach says who can connect to an address.
type reach int

const (
	reachOwner    reach = iota // a socket file with mode 0600
	reachMachine               // loopback, or an abstract socket, which has no permissions
	reachAnywhere              // any other address
)

func reachOf(u url.URL) reach {
	switch unix := strings.HasPrefix(u.Scheme, "unix"); {
	case unix && strings.HasPrefix(u.Opaque+u.Host+u.Path, "@"):
		return reachMachine
	case unix:
		return reachOwner
	case u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback():
		return reachMachine
	}
	return reachAnywhere
}

func isSecureURL(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

// atAccess says how clients are admitted.
type atAccess struct {
	// Login is set if the authentication of the past is enforced. That is so unless only the owner can connect.
	Login bool
	// Lifted is set if the past had authentication on, and this server asks for no login.
	Lifted bool
	// openTimeMachine lists the URLs at which every user of this machine can read everything.
	Open []string
	// Plain lists the URLs at which passwords and data cross the network without TLS.
	Plain []string
}

// access decides how clients are admitted. It refuses a URL at which other machines could read the backup without a login or
// a client certificate. The argument says whether the past had authentication on.
func (o *timeMachineOptions) access(authEnabled bool) (a atAccess, err error) {
	for _, u := range o.URLs {
		a.Login = a.Login || authEnabled && reachOf(u) != reachOwner
	}
	a.Lifted = authEnabled && !a.Login
	for _, u := range o.URLs {
		// --client-cert-auth alone does not count: it admits the certificates of every public authority.
		certified := isSecureURL(u) && o.TLS.TrustedCAFile != ""
		switch r := reachOf(u); {
		case r == reachOwner || certified:
		case r == reachMachine && !a.Login:
			a.Open = append(a.Open, u.String())
		case r == reachAnywhere && !a.Login:
			return a, fmt.Errorf("other machines could read everything at %s, because the store had authentication off at that moment: "+
				"listen on 127.0.0.1, or demand client certificates with an https URL, --cert-file, --key-file and --trusted-ca-file", u.String())
		case r == reachAnywhere && !isSecureURL(u):
			a.Plain = append(a.Plain, u.String())
		}
	}
	return a, nil
}
