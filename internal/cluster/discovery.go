package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/srv"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3discovery"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
)

// This file finds the members of a new cluster through another etcd or through SRV records. It uses etcd's code.
//
// If another etcd is used, each member registers there and waits until the configured cluster size is reached. It may wait forever.
// etcd's code cannot be cancelled: if the caller gives up, that code keeps running in a goroutine until the process ends.
//
// findFounders does not check whether the member already has data. The caller checks that, and skips discovery
// for a member with data.

// ErrExisting is returned if a member uses the discovery service to join an existing cluster. The text starts with etcd's message.
var ErrExisting = errors.New("discovery URL should not be set when joining existing initial cluster: name its members in --initial-cluster, without --discovery-endpoints and --discovery-token")

// findFounders returns the initial cluster in the format of --initial-cluster. Discovery must be enabled in o. Find returns early if ctx ends.
func findFounders(ctx context.Context, o *config.Founding, logger *slog.Logger) (string, error) {
	find := func() (string, error) { return byRecords(o, logger) }
	if len(o.Discovery.Endpoints) > 0 {
		if o.ClusterState == config.ClusterStateExisting {
			return "", ErrExisting
		}
		find = func() (string, error) { return byService(o, logger) }
	}
	type result struct {
		cluster string
		err     error
	}
	found := make(chan result, 1)
	go func() {
		cluster, err := find()
		found <- result{cluster, err}
	}()
	select {
	case r := <-found:
		return r.cluster, r.err
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

// byService registers this member at the discovery service, and waits for the others.
func byService(o *config.Founding, logger *slog.Logger) (string, error) {
	d := o.Discovery
	if err := pemfile.Check(d.CertFile, d.TrustedCAFile); err != nil {
		return "", fmt.Errorf("read the files for --discovery-cert and --discovery-cacert: %w", err)
	}
	logger.Info("waiting for the other members at the discovery service", "discovery-endpoints", d.Endpoints, "discovery-token", d.Token)
	id := membership.MemberID(o.AdvertisePeerURLs.Strings(), d.Token)
	self := types.URLsMap{o.Name: types.URLs(o.AdvertisePeerURLs)}
	cluster, err := v3discovery.JoinCluster(zapLogger(logger), &v3discovery.DiscoveryConfig{Token: d.Token, ConfigSpec: clientv3.ConfigSpec{
		Endpoints: d.Endpoints, RequestTimeout: d.RequestTimeout, DialTimeout: d.DialTimeout, KeepAliveTime: d.KeepAliveTime, KeepAliveTimeout: d.KeepAliveTimeout,
		MaxCallSendMsgSize: d.MaxSendBytes, MaxCallRecvMsgSize: d.MaxReceiveBytes,
		Secure: &clientv3.SecureConfig{
			Cert: d.CertFile, Key: d.KeyFile, Cacert: d.TrustedCAFile, ServerName: d.ServerName,
			InsecureTransport: d.InsecureTransport, InsecureSkipVerify: d.InsecureSkipVerify,
		},
		Auth: &clientv3.AuthConfig{Username: d.Username, Password: d.Password, Token: d.AuthToken},
	}}, types.ID(id), self.String())
	if err != nil {
		return "", fmt.Errorf("failed to join discovery cluster (%w)%s", err, advice(err, d.Token))
	}
	return cluster, check(o, cluster)
}

// advice says what to do about an error of the discovery service.
func advice(err error, token string) string {
	const key = "etcdctl put /_etcd/registry/%s/_config/size 3"
	switch {
	case errors.Is(err, v3discovery.ErrSizeNotFound):
		return fmt.Sprintf(": the discovery service does not know the token. Tell it how many members the new cluster has, as in: "+key, token)
	case errors.Is(err, v3discovery.ErrBadSizeKey):
		return fmt.Sprintf(": the number of members must be above 0, as in: "+key, token)
	case errors.Is(err, v3discovery.ErrFullCluster):
		return ": all members of the new cluster are registered. For another cluster, use a new token. To add a member to this cluster, use etcdctl member add"
	case errors.Is(err, rpctypes.ErrAuthFailed):
		return ": check --discovery-user and --discovery-password"
	case errors.Is(err, context.DeadlineExceeded):
		return ": the discovery service does not respond. Check --discovery-endpoints"
	}
	return ""
}

// check returns an error if the registered members do not form a valid cluster. The user then needs a new discovery token.
func check(o *config.Founding, list string) error {
	cluster, err := new(config.Founding{InitialCluster: list}).Founders()
	if err != nil {
		return fmt.Errorf("read the discovered cluster %s: %w", list, err)
	}
	seen := map[string]bool{}
	for _, urls := range cluster {
		for _, u := range urls.Strings() {
			if seen[u] {
				return fmt.Errorf("discovery cluster %s has duplicate url", list)
			}
			seen[u] = true
		}
	}
	if own := o.AdvertisePeerURLs.Strings(); !slices.Equal(cluster[o.Name].Strings(), own) {
		return fmt.Errorf("the discovered cluster %s has another member with the name %q: give each member its own --name, and all of them a new --discovery-token", list, o.Name)
	}
	return nil
}

// byRecords looks up the SRV records for https, then for http. Other members are named 0, 1, … until they publish their names.
func byRecords(o *config.Founding, logger *slog.Logger) (string, error) {
	var all []string
	var errs []error
	for _, scheme := range []string{"https", "http"} {
		service := srv.GetSRVService("etcd-server", o.DNSClusterServiceName, scheme)
		found, err := srv.GetCluster(scheme, service, o.Name, o.DNSCluster, types.URLs(o.AdvertisePeerURLs))
		all = append(all, found...)
		errs = append(errs, err)
		logger.Info("looked for SRV records", "service", service, "discovery-srv", o.DNSCluster, "found-cluster", found, "error", err)
	}
	if len(all) == 0 {
		return "", fmt.Errorf("error setting up initial cluster: %w", errors.Join(errs...))
	}
	own := func(member string) bool { return strings.HasPrefix(member, o.Name+"=") }
	if !slices.ContainsFunc(all, own) {
		return "", fmt.Errorf("error setting up initial cluster: cannot find local etcd member %q in SRV records", o.Name)
	}
	return strings.Join(all, ","), nil
}

// zapLogger adapts logger for etcd's code.
func zapLogger(logger *slog.Logger) *zap.Logger { return zap.New(core{logger}, zap.AddCaller()) }

// core implements zapcore.Core.
type core struct{ logger *slog.Logger }

func level(l zapcore.Level) slog.Level {
	switch l {
	case zapcore.DebugLevel:
		return slog.LevelDebug
	case zapcore.InfoLevel:
		return slog.LevelInfo
	case zapcore.WarnLevel:
		return slog.LevelWarn
	}
	return slog.LevelError
}

func (c core) Enabled(l zapcore.Level) bool { return c.logger.Enabled(context.Background(), level(l)) }

func (c core) With(fields []zapcore.Field) zapcore.Core { return core{c.logger.With(attrs(fields)...)} }

func (c core) Check(e zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if c.Enabled(e.Level) {
		return checked.AddCore(e, c)
	}
	return checked
}

func (c core) Write(e zapcore.Entry, fields []zapcore.Field) error {
	r := slog.NewRecord(e.Time, level(e.Level), e.Message, e.Caller.PC)
	r.Add(attrs(fields)...)
	return c.logger.Handler().Handle(context.Background(), r)
}

func (core) Sync() error { return nil }

func attrs(fields []zapcore.Field) []any {
	var all []any
	for _, f := range fields {
		m := zapcore.NewMapObjectEncoder()
		f.AddTo(m)
		for key, value := range m.Fields {
			all = append(all, slog.Any(key, value))
		}
	}
	return all
}
