package cli

import (
	"errors"
	"io"
	"net"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestSize(t *testing.T) {
	address := serveKeys(t)
	environ := []string{"ETCDCTL_ENDPOINTS=" + address}
	older := []string{"ETCDCTL_ENDPOINTS=" + withoutService(t, address, "keelson.v1.Usage")}
	for _, put := range []string{"/r/pods/a 12", "/r/pods/b 12345678", "/r/pods/b 1", "/r/nodes/n 123456", "/r/x 1", "job 12", "/gone/a/b 1"} {
		run(t, environ, append([]string{"put"}, strings.Fields(put)...)...)
	}
	run(t, environ, "del", "/gone/a/b")
	for args, want := range map[string]string{
		"size": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     2  21 B    1      17 B  /r/pods/
     0   0 B    2      19 B  /gone/a/
     1  16 B    0       0 B  /r/nodes/
     1   5 B    0       0 B  (keys without a /)
     1   5 B    0       0 B  /r/
     5  47 B    3      36 B  (all)
`,
		"size --limit 1 --depth=1": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     4  42 B    1      17 B  /r/
     1   5 B    2      19 B  (2 smaller ones)
     5  47 B    3      36 B  (all)
`,
		"size /r/": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     2  21 B    1      17 B  /r/pods/
     1  16 B    0       0 B  /r/nodes/
     1   5 B    0       0 B  /r/
     4  42 B    1      17 B  (all)
`,
		"size /r/ --keys --limit 2": `
  KEYS  SIZE  OLD  OLD SIZE  KEY
     1  10 B    1      17 B  /r/pods/b
     1  16 B    0       0 B  /r/nodes/n
     2  16 B    0       0 B  (2 smaller ones)
     4  42 B    1      17 B  (all)
`,
		"size /none": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     0   0 B    0       0 B  (all)
`,
	} {
		for _, environ := range [][]string{environ, older} {
			if got := run(t, environ, strings.Fields(args)...); got.code != 0 || got.stdout != strings.TrimPrefix(want, "\n") {
				t.Errorf("%s keelson %s: %d %s\n%s", environ, args, got.code, got.stderr, got.stdout)
			}
		}
	}
	if got := run(t, []string{"ETCDCTL_ENDPOINTS=" + withoutService(t, address, "keelson.v1.History")}, "size"); !strings.Contains(got.stdout, "3      36 B  (all)") {
		t.Errorf("the old versions do not come from the index: %+v", got)
	}
	for _, args := range []string{"size a b", "size --depth 0", "size --limit -1"} {
		if got := run(t, environ, strings.Fields(args)...); got.code != 2 {
			t.Errorf("keelson %s: %+v", args, got)
		}
	}
	if got := run(t, environ, "history", ""); strings.Count(got.stdout, "\n") != 8 {
		t.Errorf("the history of all keys: %+v", got)
	}
}

// withoutService returns the address of a proxy for a server that hides one service. It passes on calls with one request.
func withoutService(t *testing.T, address, service string) string {
	conn := nt.PlainConn(t, strings.TrimPrefix(address, "http://"))
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, in grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(in)
		if strings.HasPrefix(method, "/"+service+"/") {
			return status.Error(codes.Unimplemented, "unknown service")
		}
		out, err := conn.NewStream(in.Context(), &grpc.StreamDesc{ServerStreams: true}, method)
		if err != nil {
			return err
		}
		m := new(emptypb.Empty) // it keeps the fields that it does not know
		if err := errors.Join(in.RecvMsg(m), out.SendMsg(m)); err != nil {
			return err
		}
		for err == nil {
			if err = out.RecvMsg(m); err == nil {
				err = in.SendMsg(m)
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}))
	listener := nt.Must[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	go proxy.Serve(listener)
	t.Cleanup(proxy.Stop)
	return listener.Addr().String()
}

// TestSizeOfRetained checks that the command tells of the old versions that the index no longer has.
func TestSizeOfRetained(t *testing.T) {
	address := nt.ServeNode(t, "--history-retention=1h")
	environ := []string{"ETCDCTL_ENDPOINTS=" + address}
	for _, value := range []string{"1234", "12", "1"} {
		run(t, environ, "put", "k", value)
	}
	nt.Must[*pb.CompactionResponse](t)(pb.NewKVClient(nt.PlainConn(t, address)).Compact(t.Context(), &pb.CompactionRequest{Revision: 4, Physical: true}))
	if got := run(t, environ, "size"); !strings.Contains(got.stdout, "1   2 B    0       0 B  (all)") || !strings.Contains(got.stderr, "OLD leaves out 8 B in 2 versions") {
		t.Errorf("got %+v", got)
	}
}
