package standby

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
)

const (
	streamsMetric = "etcd_debugging_mvcc_watch_stream_total"
	maxPageBytes  = 64 << 20
)

// request gets a page from a member's client URL, on a connection of its own. With a body it makes a call of gRPC instead.
func (s *source) request(ctx context.Context, url, path string, grpcBody io.Reader) (*http.Response, error) {
	target, secure, err := s.dialer.Target(url)
	if err != nil {
		return nil, err
	}
	network, address, host := "tcp", strings.TrimPrefix(target, "passthrough:///"), ""
	if path, ok := strings.CutPrefix(target, "unix:"); ok {
		network, address, host = "unix", path, "localhost"
	}
	scheme := "http://"
	if secure {
		scheme = "https://"
	}
	transport := &http.Transport{
		TLSClientConfig: s.dialer.Config().Clone(), DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return s.dialer.Machine.Net().Dial(ctx, new(net.Dialer), network, address)
		},
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+cmp.Or(host, address)+path, grpcBody)
	if err != nil {
		return nil, err
	}
	if grpcBody != nil {
		req.Method, req.Header = http.MethodPost, http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
		transport.Protocols = new(http.Protocols)
		transport.Protocols.SetHTTP2(secure)
		transport.Protocols.SetUnencryptedHTTP2(!secure)
	}
	return transport.RoundTrip(req)
}

// metric reads a member's metric that has no labels.
func (s *source) metric(ctx context.Context, url, name string) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	resp, err := s.request(ctx, url, "/metrics", nil)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	lines := bufio.NewScanner(io.LimitReader(resp.Body, maxPageBytes))
	for lines.Scan() {
		if value, ok := bytes.CutPrefix(lines.Bytes(), []byte(name+" ")); ok {
			n, err := strconv.ParseFloat(string(value), 64)
			return int64(n), err
		}
	}
	return 0, cmp.Or(lines.Err(), errors.New("its client URL serves no metrics"))
}
