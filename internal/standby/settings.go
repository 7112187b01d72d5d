package standby

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

// This file learns the settings of the source without changing it. DESIGN.md has the table.

// PingLimit returns the shortest time between a client's pings that gRPC allows with --grpc-keepalive-min-time.
func PingLimit(flag time.Duration) time.Duration {
	const grpcDefault = 5 * time.Minute
	return cmp.Or(flag, grpcDefault)
}

// SettingsOf returns the settings of the first endpoint that tells them. The server need not be fit to be the source of a standby.
func SettingsOf(ctx context.Context, o etcdclient.Options) (found *standbypb.Settings, err error) {
	s := newSource(o, nil)
	defer s.close()
	err = s.unusable
	for _, e := range s.endpoints {
		ctx, cancel := context.WithTimeout(ctx, 3*checkTimeout) // one for each probe that may hang
		defer cancel()
		if name, password, logsIn := strings.Cut(o.User, ":"); logsIn {
			_ = e.conn.Login(ctx, name, password) // a failure shows in the probes
		}
		if found, err = s.probeSettings(ctx, member{endpoint: e}); err == nil {
			break
		}
	}
	return found, plain(err)
}

// settingsOf returns the settings of each member. l is the endpoint that the copy follows.
func (s *source) settingsOf(ctx context.Context, l *link, members []member) ([]*standbypb.Settings, error) {
	all := make([]*standbypb.Settings, len(members))
	g, ctx := errgroup.WithContext(ctx)
	for i, m := range members {
		g.Go(func() (err error) {
			if all[i] = m.about.settings; all[i] == nil {
				all[i], err = s.probeSettings(ctx, m)
			}
			return step(fmt.Sprintf("learn the settings of the source's member %q", m.name), plain(err))
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	i := slices.IndexFunc(members, func(m member) bool { return m.about.member == l.about.member })
	if measured := time.Duration(l.progressEvery.Load()); i >= 0 && measured > 0 && all[i].ProgressIntervalMs == nil {
		unit := time.Second
		if measured < unit {
			unit = 100 * time.Millisecond // the shortest interval that a server allows
		}
		all[i].ProgressIntervalMs = new(max(measured.Truncate(unit), unit).Milliseconds())
	}
	return all, nil
}

// probeSettings leaves a setting unknown if it needs HTTP, and that fails. The client URL may serve only gRPC, or be reached by a proxy.
func (s *source) probeSettings(ctx context.Context, m member) (*standbypb.Settings, error) {
	flags := s.commandLine(ctx, m.url)
	found := flags.settings()
	found.MaxConcurrentStreams = new(int64(m.clients.limit.Get()))
	found.MaxRequestBytes = s.probeRequestBytes(ctx, m.url)
	st, err := pb.NewMaintenanceClient(m.conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return nil, err
	}
	if quota, err := s.quotaOf(ctx, m.url, m.about.Product, st); err == nil {
		found.QuotaBytes = &quota
	}
	ops, err := probeTxnOps(ctx, m.conn)
	shown, _ := strconv.ParseInt(flags["max-txn-ops"], 10, 64)
	switch {
	case errors.Is(err, rpctypes.ErrGRPCNoSpace): // early 3.5 refuses every transaction when it is full, and a cutover is the remedy
		if shown > 0 {
			found.MaxTxnOps = &shown
		}
		return found, nil
	case ops == mostOpsProbed:
		ops = max(ops, shown)
	}
	found.MaxTxnOps = &ops
	return found, err
}

const quotaMetric = "etcd_server_quota_backend_bytes"

// quotaOf returns the quota of the member that has sent a status. The result is 0 or less if there is none.
func (s *source) quotaOf(ctx context.Context, url, product string, st *pb.StatusResponse) (int64, error) {
	if st.DbSizeQuota != 0 || product == productKeelson {
		return st.DbSizeQuota, nil
	}
	return s.metric(ctx, url, quotaMetric) // etcd 3.5 has it only there
}

// mostOpsProbed keeps the probe from costing the source more than a few megabytes.
const mostOpsProbed = 1 << 16

// probeTxnOps sends transactions that compare an empty key. The source refuses each, but counts the operations first.
func probeTxnOps(ctx context.Context, conn *etcdclient.Conn) (int64, error) {
	const usual = 128
	allowed, refused := 0, mostOpsProbed+1
	for n := usual; refused-allowed > 1; {
		_, err := pb.NewKVClient(conn).Txn(ctx, &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{}}, n)})
		switch {
		case errors.Is(err, rpctypes.ErrGRPCTooManyOps):
			refused = n
		case errors.Is(err, rpctypes.ErrGRPCEmptyKey):
			allowed = n
		default:
			return 0, cmp.Or(err, errors.New("it accepts a transaction with an empty key"))
		}
		if n = min((allowed+refused)/2, max(2*allowed, usual)); allowed == usual {
			n = usual + 1
		}
	}
	return int64(allowed), nil
}

var messageLimit = regexp.MustCompile(`larger than max \((\d{1,18}) vs\. (\d{1,18})\)`)

// sizesIn reads gRPC's text for a message that is too large.
func sizesIn(text string) (size, limit int64, ok bool) {
	found := messageLimit.FindStringSubmatch(text)
	if found == nil {
		return 0, 0, false
	}
	size, _ = strconv.ParseInt(found[1], 10, 64) // 18 digits fit
	limit, _ = strconv.ParseInt(found[2], 10, 64)
	return size, limit, true
}

// probeRequestBytes begins a read that claims to be huge, and sends none of its bytes. gRPC's refusal has the limit.
func (s *source) probeRequestBytes(ctx context.Context, url string) *int64 {
	const claimed, grpcOverhead = math.MaxInt32, 512 << 10 // etcd and Keelson add the overhead to --max-request-bytes
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	start := binary.BigEndian.AppendUint32([]byte{0}, claimed) // the first byte says that the message is not compressed
	resp, err := s.request(ctx, url, pb.KV_Range_FullMethodName, bytes.NewReader(start))
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	_, _ = io.CopyN(io.Discard, resp.Body, 1) // the trailer follows the body, which is empty
	message := cmp.Or(resp.Header.Get("Grpc-Message"), resp.Trailer.Get("Grpc-Message"))
	if strings.Contains(message, io.ErrUnexpectedEOF.Error()) {
		return new(int64(claimed - grpcOverhead))
	}
	if _, limit, ok := sizesIn(message); ok {
		return new(limit - grpcOverhead)
	}
	return nil
}

// commandLine has the values of a server's flags, by their names without dashes and without "experimental-".
type commandLine map[string]string

// commandLine returns nil if the member does not show its flags.
func (s *source) commandLine(ctx context.Context, url string) commandLine {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	resp, err := s.request(ctx, url, "/debug/vars", nil)
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	var vars struct{ Cmdline []string }
	if json.NewDecoder(io.LimitReader(resp.Body, maxPageBytes)).Decode(&vars) != nil {
		return nil
	}
	return parseCommandLine(vars.Cmdline)
}

func parseCommandLine(args []string) commandLine {
	flags := commandLine{}
	for i, arg := range args {
		name, value, joined := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		if !joined && i+1 < len(args) {
			value = args[i+1]
		}
		if strings.HasPrefix(arg, "-") {
			flags[strings.TrimPrefix(name, "experimental-")] = value
		}
	}
	if flags["config-file"] != "" {
		return nil // etcd then ignores all other flags
	}
	return flags
}

// settings returns those that no probe shows. A flag that is absent stays unknown, because the environment may have it.
func (flags commandLine) settings() *standbypb.Settings {
	found := new(standbypb.Settings)
	if d, err := human.ParseDuration(flags["grpc-keepalive-min-time"]); err == nil {
		found.KeepaliveMinTimeMs = new(max(PingLimit(max(d, 0)).Milliseconds(), 1))
	}
	if d, err := human.ParseDuration(flags["watch-progress-notify-interval"]); err == nil && d > 0 {
		found.ProgressIntervalMs = new(max(d, 100*time.Millisecond).Milliseconds())
	}
	retention, byRevision := flags["auto-compaction-retention"], flags["auto-compaction-mode"] == "revision"
	n, notWhole := strconv.ParseInt(retention, 10, 64)
	period, err := human.ParseDuration(retention)
	if notWhole == nil {
		period, err = time.ParseDuration(retention + "h")
	}
	switch {
	case byRevision && notWhole == nil:
		found.CompactionPeriodMs, found.CompactionRevisions = new(int64), &n
	case !byRevision && err == nil:
		found.CompactionPeriodMs, found.CompactionRevisions = new(period.Milliseconds()), new(int64)
	}
	return found
}
