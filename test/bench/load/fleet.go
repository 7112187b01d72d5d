package load

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/bench/server"
	"github.com/keelson-io/keelson/test/hosted"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// fleet is many stores: those of one or two hosts, or a process for each.
type fleet struct {
	*node
	ca, admins *testcert.Cert

	mu      sync.Mutex
	clients []*clientv3.Client
}

func storeName(i int) string { return fmt.Sprint("store-", i) }

// startFleet starts the processes, and creates the stores. The caller must call close, also after an error.
func (r *Run) startFleet(ctx context.Context, stores, hosts int) (f *fleet, err error) {
	f = &fleet{node: &node{spec: r.Spec, log: r.LogFile}, ca: testcert.Root("clients"), admins: testcert.Root("administrators")}
	own := f.ca.Server("localhost", hosted.Loopback, func(c *testcert.Cert) { c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageClientAuth) })
	for name, text := range map[string]string{"ca.crt": f.ca.PEM(), "admin-ca.crt": f.admins.PEM(), "server.crt": own.PEM(), "server.key": own.KeyPEM()} {
		if err := os.WriteFile(filepath.Join(r.Dir, name), []byte(text), 0o600); err != nil {
			return f, err
		}
	}
	if r.Spec.Postgres {
		if f.database, err = server.StartPostgres(ctx); err != nil {
			return f, err
		}
	}
	processes := stores
	if r.Spec.Host {
		processes = hosts
	}
	for i := range processes {
		o := server.Options{Dir: filepath.Join(r.Dir, fmt.Sprint(i)), Log: r.LogFile, Certificates: r.Dir}
		if f.database != nil {
			o.Database = f.database.URL(i)
		}
		p, err := server.Start(r.Spec, o)
		if err != nil {
			return f, err
		}
		f.procs = append(f.procs, p)
	}
	for _, p := range f.procs {
		if err := poll(ctx, p, 10*time.Millisecond, func() error { return nil }); err != nil {
			return f, fmt.Errorf("wait until it listens: %w, see %s", err, r.LogFile)
		}
	}
	if !r.Spec.Host {
		return f, nil
	}
	admin, err := f.dial(0, f.admins.Client("admin"))
	if err != nil {
		return f, err
	}
	return f, inParallel(ctx, stores, 100, func(ctx context.Context, i int) error {
		settings := &adminpb.StoreSettings{ClientNames: []string{storeName(i)}}
		_, err := adminpb.NewStoresClient(admin.ActiveConnection()).Create(ctx, &adminpb.StoreCreateRequest{Name: storeName(i), Settings: settings})
		return err
	})
}

func inParallel(ctx context.Context, count, atOnce int, do func(context.Context, int) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(atOnce)
	for i := range count {
		g.Go(func() error { return do(ctx, i) })
	}
	return g.Wait()
}

func (f *fleet) dial(process int, cert *testcert.Cert) (*clientv3.Client, error) {
	roots := x509.NewCertPool()
	roots.AddCert(f.ca.Certificate)
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + f.procs[process].Client}, Logger: zap.NewNop(), MaxUnaryRetries: 1,
		TLS: &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{{Certificate: [][]byte{cert.Raw}, PrivateKey: cert.Key}}},
	})
	if err == nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.clients = append(f.clients, c)
	}
	return c, err
}

// open returns connections to a store, each checked by a read. With several hosts they go to each in turn.
func (f *fleet) open(ctx context.Context, store, connections int) (all []conn, _ error) {
	cert := f.ca.Client(storeName(store))
	for i := range connections {
		at := store
		if f.spec.Host {
			at = i % len(f.procs)
		}
		c, err := f.dial(at, cert)
		if err == nil {
			_, err = c.Get(ctx, probe)
		}
		if err != nil {
			return nil, fmt.Errorf("connect to %s: %w", storeName(store), err)
		}
		all = append(all, conn{c, at})
	}
	return all, nil
}

// usage returns the memory and the processor time of the servers, and of Postgres.
func (f *fleet) usage() (pss int64, cpu time.Duration, err error) {
	if f.database != nil {
		pss, cpu, err = f.database.Usage()
	}
	for _, p := range f.procs {
		memory, memoryErr := server.ReadPSS(p.Pid())
		used, usedErr := server.ReadCPU(p.Pid())
		pss, cpu, err = pss+memory, cpu+used, errors.Join(err, memoryErr, usedErr)
	}
	return pss, cpu, err
}

// close kills the processes: the clean stop of a hundred of them would take long.
func (f *fleet) close(ctx context.Context) {
	for _, c := range f.clients {
		_ = c.Close()
	}
	for _, p := range f.procs {
		_ = p.Kill()
	}
	_, _ = f.stop(ctx)
}
