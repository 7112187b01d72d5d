package hosted

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	_ "github.com/keelson-io/keelson/internal/protocol/bugreportpb"
	_ "github.com/keelson-io/keelson/internal/protocol/healpb"
	_ "github.com/keelson-io/keelson/internal/protocol/peerspb"
	_ "github.com/keelson-io/keelson/internal/protocol/sizepb"
	_ "github.com/keelson-io/keelson/internal/protocol/usagepb"
	_ "github.com/keelson-io/keelson/server/history/historypb"
	_ "github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// A route is one way to ask a host for something.
type route struct {
	// transport is "grpc", "json", "websocket" or "page".
	transport string
	path      string
	method    protoreflect.MethodDescriptor // nil for a page
}

func (r route) String() string { return r.transport + " " + r.path }

var (
	// reading matches the methods that a walk calls first, while there is still something to read.
	reading = regexp.MustCompile(`^(Range|RangeStream|Watch|Snapshot|Changes|Rewound|Leader|Observe|Overview|Space|Activity|LeaseTimeToLive|Damaged|Files)$|(Get|List)$`)
	// endless matches the streams that do not end by themselves. A walk reads their first message that has content.
	endless = regexp.MustCompile(`^(Watch|Observe|LeaseKeepAlive)$`)
	created = regexp.MustCompile(`"created": *true`)
	// refusal matches an error in the gateway's JSON, and a cancelled watch.
	refusal = regexp.MustCompile(`"(error|code|canceled)":`)
)

// allRoutes returns each RPC of each service, its routes in the gateway, and each page that the source registers.
func allRoutes(t *testing.T) (all []route) {
	known := map[string]bool{}
	protoregistry.GlobalFiles.RangeFiles(func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			known[string(service.Name())] = true
			for j := range service.Methods().Len() {
				m := service.Methods().Get(j)
				all = append(all, route{"grpc", fmt.Sprintf("/%s/%s", service.FullName(), m.Name()), m})
				if path := gatewayPath(m); path != "" {
					all = append(all, route{"json", path, m})
					if m.IsStreamingClient() { // the other routes wait for the end of the request, which a WebSocket cannot send
						all = append(all, route{"websocket", path, m})
					}
				}
			}
		}
		return true
	})
	for _, service := range inSource(t, ".proto", `(?m)^service (\w+)`) {
		if !known[service] {
			t.Fatalf("the walk does not know the service %s: import its package in this file", service)
		}
	}
	pages := append(inSource(t, ".go", `\.Handle(?:Func)?\("(?:GET )?(/[^"{]*)",`),
		"/", "/livez?verbose", "/readyz?verbose", "/debug/pprof/heap?debug=1", "/debug/pprof/goroutine?debug=2", "//debug/vars", "/%64ebug/vars")
	for _, path := range pages {
		all = append(all, route{"page", path, nil})
	}
	// An alarm makes later writes fail, so it comes last.
	turn := func(r route) int {
		switch {
		case r.method == nil || reading.MatchString(string(r.method.Name())):
			return 0
		case r.method.Name() == "Alarm":
			return 2
		}
		return 1
	}
	slices.SortFunc(all, func(a, b route) int { return cmp.Or(turn(a)-turn(b), cmp.Compare(a.String(), b.String())) })
	return slices.Compact(all)
}

// gatewayPath returns the path in a method's option google.api.http.
func gatewayPath(m protoreflect.MethodDescriptor) (path string) {
	m.Options().ProtoReflect().Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if f.FullName() == "google.api.http" {
			path = v.Message().Get(f.Message().Fields().ByName("post")).String()
		}
		return true
	})
	return path
}

// inSource returns the first group of each match in the product's files.
func inSource(t *testing.T, extension, pattern string) (found []string) {
	re := regexp.MustCompile(pattern)
	for _, top := range []string{"../../internal", "../../server"} {
		assert.OK(t, filepath.WalkDir(top, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != extension || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(path)
			for _, match := range re.FindAllSubmatch(text, -1) {
				found = append(found, string(match[1]))
			}
			return err
		}))
	}
	if len(found) == 0 {
		t.Fatalf("no source file matches %s", pattern)
	}
	return found
}

// aim says what the requests of a walk name. Keys, users, roles and locks are all called target.
type aim struct {
	member uint64
	// peerURL is a socket of the test. It goes into the requests that name a server.
	peerURL string
}

// request returns a message whose fields all name things that the victim has.
func (a aim) request(d protoreflect.MessageDescriptor, depth int) *dynamicpb.Message {
	m := dynamicpb.NewMessage(d)
	for i := range d.Fields().Len() {
		f := d.Fields().Get(i)
		if oneof := f.ContainingOneof(); f.IsMap() || oneof != nil && m.WhichOneof(oneof) != nil {
			continue
		}
		switch v := a.value(f, depth); {
		case !v.IsValid():
		case f.IsList():
			m.Mutable(f).List().Append(v)
		default:
			m.Set(f, v)
		}
	}
	return m
}

func (a aim) value(f protoreflect.FieldDescriptor, depth int) protoreflect.Value {
	name := string(f.Name())
	if slices.Contains([]string{"except", "containing", "namespace", "namespace_prefix", "until", "filters", "hashedPassword", "service"}, name) {
		return protoreflect.Value{} // these would only narrow the answer
	}
	switch kind := f.Kind(); {
	case kind == protoreflect.MessageKind && depth < 4:
		return protoreflect.ValueOf(a.request(f.Message(), depth+1))
	case kind == protoreflect.BytesKind && name == "range_end":
		return protoreflect.ValueOf([]byte{0})
	case kind == protoreflect.BytesKind:
		return protoreflect.ValueOf([]byte(target))
	case kind == protoreflect.StringKind && strings.Contains(strings.ToLower(name), "url"):
		return protoreflect.ValueOf(a.peerURL)
	case kind == protoreflect.StringKind:
		return protoreflect.ValueOf(target)
	case kind == protoreflect.EnumKind && f.Enum().Values().Len() > 1:
		return protoreflect.ValueOf(f.Enum().Values().Get(1).Number())
	case kind == protoreflect.Uint64Kind:
		return protoreflect.ValueOf(a.member)
	case kind == protoreflect.Int32Kind && name == "members":
		return protoreflect.ValueOf(int32(3))
	case kind == protoreflect.BoolKind && name == "keys":
		return protoreflect.ValueOf(true)
	case kind != protoreflect.Int64Kind:
	case name == "ID" || name == "lease":
		return protoreflect.ValueOf(int64(victimLease))
	case name == "TTL" || name == "bytes":
		return protoreflect.ValueOf(int64(1 << 20))
	case name == "start_revision" || name == "revision" && f.Parent().Name() != "RangeRequest":
		return protoreflect.ValueOf(int64(1))
	}
	return protoreflect.Value{}
}

// A caller has what one client shows to a host.
type caller struct {
	address string
	tls     *tls.Config
	token   string
}

// An answer is all that a caller has learnt on one route.
type answer struct {
	route
	text   string
	served bool
}

// walk asks on each route once.
func (c caller) walk(t *testing.T, routes []route, a aim) (answers []answer) {
	t.Helper()
	conn := c.dial(t)
	defer conn.Close()
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: c.tls.Clone(), ForceAttemptHTTP2: true}}
	defer web.CloseIdleConnections()
	for _, r := range routes {
		ctx, cancel := context.WithTimeout(c.context(t), await.Limit)
		var text strings.Builder
		// more takes one message, and reports whether to read on.
		more := func(message []byte) bool {
			text.Write(message)
			return r.method == nil || !endless.MatchString(string(r.method.Name())) || created.Match(message) && !refusal.Match(message)
		}
		err := c.ask(ctx, conn, web, r, a, more)
		if ctx.Err() != nil {
			t.Fatalf("%v has not ended: %v. If it never ends, add it to endless", r, err)
		}
		cancel()
		served := err == nil && (r.method == nil || !refusal.MatchString(text.String()))
		answers = append(answers, answer{r, fmt.Sprint(&text, " ", err), served})
	}
	return answers
}

func (c caller) dial(t *testing.T) *grpc.ClientConn {
	conn, err := grpc.NewClient(c.address, grpc.WithTransportCredentials(credentials.NewTLS(c.tls)))
	assert.OK(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func (c caller) context(t *testing.T) context.Context {
	if c.token == "" {
		return t.Context()
	}
	return metadata.AppendToOutgoingContext(t.Context(), "token", c.token)
}

func (c caller) ask(ctx context.Context, conn *grpc.ClientConn, web *http.Client, r route, a aim, more func([]byte) bool) error {
	if r.method == nil {
		return c.askHTTP(ctx, web, r, "", more)
	}
	request := a.request(r.method.Input(), 0)
	switch r.transport {
	case "json":
		return c.askHTTP(ctx, web, r, protojson.Format(request), more)
	case "websocket":
		return c.askWebSocket(ctx, r, protojson.Format(request), more)
	}
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: r.method.IsStreamingClient()}, r.path)
	if err != nil {
		return err
	}
	_ = stream.SendMsg(request) // RecvMsg returns the error
	for {
		response := dynamicpb.NewMessage(r.method.Output())
		if err := stream.RecvMsg(response); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil || !more([]byte(protojson.Format(response))) {
			return err
		}
	}
}

func (c caller) askHTTP(ctx context.Context, web *http.Client, r route, body string, more func([]byte) bool) error {
	verb := http.MethodPost
	if r.method == nil {
		verb = http.MethodGet
	}
	request, err := http.NewRequestWithContext(ctx, verb, "https://"+c.address+r.path, strings.NewReader(body))
	if err != nil {
		return err
	}
	if request.Host = c.tls.ServerName; c.token != "" {
		request.Header.Set("Authorization", c.token)
	}
	response, err := web.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, 1<<24)
	for lines.Scan() && more(lines.Bytes()) {
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s %v", response.Status, response.Header)
	}
	return lines.Err()
}

func (c caller) askWebSocket(ctx context.Context, r route, body string, more func([]byte) bool) error {
	header := http.Header{"Host": {c.tls.ServerName}}
	if c.token != "" {
		header.Set("Authorization", c.token)
	}
	conn, _, err := (&websocket.Dialer{TLSClientConfig: c.tls}).DialContext(ctx, "wss://"+c.address+r.path, header)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if err := conn.WriteMessage(websocket.TextMessage, []byte(body)); err != nil {
		return err
	}
	for n := 0; ; n++ {
		_, message, err := conn.ReadMessage()
		if err != nil && n == 0 {
			return err
		}
		if err != nil || !more(message) {
			return nil
		}
	}
}

// has reports whether the answer contains a word, as text or anywhere in base64.
func (a answer) has(word string) bool {
	forms := []string{word}
	for skip := range 3 {
		rest := word[skip:]
		forms = append(forms, base64.StdEncoding.EncodeToString([]byte(rest[:len(rest)/3*3])))
	}
	return slices.ContainsFunc(forms, func(form string) bool { return strings.Contains(a.text, form) })
}
