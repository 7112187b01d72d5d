// Command hosted-etcd lets the tests of etcd and Kubernetes run on a hosted store. It takes etcd's command line, starts "keelson host" with
// one store, and relays the connections of its client URL to that store with a client's certificate. It copies bytes, and reads no request.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/hosted"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/relay"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// kept lists the flags that the host does not get. They describe the relay's socket, or the peers that a host does not have.
var kept = []string{
	"--data-dir", "--listen-client-urls", "--cert-file", "--key-file", "--trusted-ca-file",
	"--listen-peer-urls", "--initial-advertise-peer-urls", "--initial-cluster", "--initial-cluster-token", "--initial-cluster-state",
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "hosted-etcd:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	keelson := filepath.Join(filepath.Dir(self), "keelson")
	if slices.Contains(args, "--version") {
		return syscall.Exec(keelson, []string{keelson, "--version"}, os.Environ())
	}
	own, flags := split(args)
	if strings.Contains(own["--initial-cluster"], ",") {
		return errors.New("a hosted store has no other members")
	}
	data, err := filepath.Abs(own["--data-dir"])
	if err != nil {
		return err
	}
	dir := filepath.Join(data, "site") // the certificates are new at each start
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o700)); err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	site, err := hosted.Start(ctx, hosted.Options{Binary: keelson, Dir: dir, Flags: append(flags, "--data-dir="+filepath.Join(data, "host"))})
	if err != nil {
		return err
	}
	defer site.Close()
	client, err := admit(ctx, site)
	if err != nil {
		return err
	}
	// Like a plain server, wait for the port. Just after a restart it may still be in use.
	var l net.Listener
	err = await.Poll(ctx, "the client port", func(context.Context) (err error) {
		if l, err = listen(own); err != nil && !errors.Is(err, syscall.EADDRINUSE) {
			return await.GiveUp(err)
		}
		return err
	})
	if err != nil {
		return err
	}
	host := site.Hosts[0]
	// Load the store now. Some tests allow their first requests little time.
	web := http.Client{Transport: &http.Transport{TLSClientConfig: site.TLS(client)}}
	response, err := web.Get("https://" + host.Endpoint + "/version")
	if err != nil {
		return err
	}
	response.Body.Close()
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go pass(ctx, conn, host.Endpoint, site.TLS(client))
		}
	}()
	fmt.Println("ready to serve client requests")
	select {
	case <-ctx.Done():
		return errors.Join(l.Close(), host.Stop())
	case <-host.Exited():
		return fmt.Errorf("the host has ended:\n%s", host.LogTail())
	}
}

// split returns the values of the kept flags, and the other arguments.
func split(args []string) (own map[string]string, rest []string) {
	own = map[string]string{}
	for i := 0; i < len(args); i++ {
		switch name, value, joined := strings.Cut(args[i], "="); {
		case !slices.Contains(kept, name):
			rest = append(rest, args[i])
		case joined || i+1 == len(args):
			own[name] = value
		default:
			i++
			own[name] = args[i]
		}
	}
	return own, rest
}

// admit creates the store, or gives it a new authority after a restart. The certificate has no name, because a name would be a user.
func admit(ctx context.Context, site *hosted.Site) (*testcert.Cert, error) {
	ca := testcert.Root("relay")
	settings := &adminpb.StoreSettings{ClientCa: ca.PEM()}
	_, err := site.Stores.Create(ctx, &adminpb.StoreCreateRequest{Name: "tested", Settings: settings})
	if status.Code(err) == codes.AlreadyExists {
		_, err = site.Stores.Set(ctx, &adminpb.StoreSetRequest{Name: "tested", Settings: settings, Fields: []string{"client-ca"}})
	}
	return ca.Client(""), err
}

func listen(own map[string]string) (net.Listener, error) {
	u, err := url.Parse(own["--listen-client-urls"])
	if err != nil {
		return nil, err
	}
	if u.Scheme == "http" {
		return net.Listen("tcp", u.Host)
	}
	cert, err := tls.LoadX509KeyPair(own["--cert-file"], own["--key-file"])
	if err != nil {
		return nil, err
	}
	return tls.Listen("tcp", u.Host, &tls.Config{Certificates: []tls.Certificate{cert}, NextProtos: []string{"h2"}})
}

// pass forwards a connection to the host, with the protocol that its first bytes show.
func pass(ctx context.Context, client net.Conn, address string, config *tls.Config) {
	in := peeked{client, bufio.NewReader(client)}
	r := relay.Relay{Dial: func(context.Context) (net.Conn, error) {
		if first, err := in.reader.Peek(3); err != nil {
			return nil, err
		} else if string(first) == "PRI" {
			config.NextProtos = []string{"h2"}
		}
		host, err := tls.Dial("tcp", address, config)
		if err != nil {
			fmt.Fprintln(os.Stderr, "hosted-etcd:", err)
		}
		return host, err
	}}
	r.Pass(ctx, in)
}

// peeked is a connection whose first bytes are in a buffer.
type peeked struct {
	net.Conn
	reader *bufio.Reader
}

func (p peeked) Read(b []byte) (int, error) { return p.reader.Read(b) }
