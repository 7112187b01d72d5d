#!/bin/bash
# Writes etcd34.zip: data directories of a real etcd 3.4, one for each case below.
# Usage: etcd34.sh DIRECTORY, where DIRECTORY has etcd and etcdctl 3.4. It needs curl, python3, and free ports 23791 to 23794.
set -euo pipefail
bin=$1 out=$(cd "$(dirname "$0")" && pwd)/etcd34.zip work=$(mktemp -d) url=http://127.0.0.1:23791 pid=
trap '[ -z "$pid" ] || kill -9 "$pid"; rm -r "$work"' EXIT

ctl() { "$bin/etcdctl" --endpoints $url "$@" >/dev/null; }
v2() { curl -sS --noproxy '*' -o /dev/null -X "$1" "$url/v2/keys$2"; }
start() {
	name=$1
	"$bin/etcd" --data-dir "$work/$name" --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:23792 \
		--initial-advertise-peer-urls http://127.0.0.1:23792 --initial-cluster default=http://127.0.0.1:23792 \
		--enable-v2 --backend-batch-interval 1h "${@:2}" 2>/dev/null &
	pid=$!
	until curl -sf --noproxy '*' $url/version | grep -q '"etcdcluster":"3.4'; do kill -0 $pid; sleep 0.1; done
}
stop() { kill "${1:--TERM}" $pid; wait $pid || true; pid=; }
# filled starts an etcd whose database has the keys a and b, and a lease.
filled() { start "$@"; ctl put a 1; ctl put b 2; lease=$("$bin/etcdctl" --endpoints $url lease grant 9000 | cut -d' ' -f2); ctl put a 3; stop; start "$@"; }
txn() { printf '%s\n\n%s\n\nget a\n\n' "$1" "$2" | ctl txn; }

start clean-empty; stop
filled clean-alarm-list; ctl alarm list; stop
filled clean-leases; ctl lease grant 9000; ctl lease revoke $lease; stop
filled clean-compaction; ctl compaction 4; ctl compaction 99 2>/dev/null || true; stop
filled clean-no-change; ctl del c; ctl del --prefix c; txn 'mod("a") = "2"' 'put a 4'; txn 'value("c") != "1"' 'del a'; stop
filled clean-users; ctl user add u:p; ctl user list; ctl role list; stop

filled killed-put; ctl put c 1; ctl alarm list; stop -KILL
filled killed-txn; txn 'mod("a") = "4"' 'put a 4'; stop -KILL
filled killed-grant; ctl lease grant 9000; stop -KILL
filled killed-revoke; ctl lease revoke $lease; stop -KILL

version2() {
	v2 PUT '/network/config?value=1'; v2 PUT '/_hidden?value=1'; v2 PUT '/gone/a/b?value=1'; v2 PUT '/deleted?value=1'
	v2 PUT '/expired?value=1&ttl=1'; v2 PUT '/absent?value=1&prevExist=true'; v2 PUT '/empty?dir=true'
	for _ in 1 2 3 4 5 6 7 8; do ctl put a 3; done
	v2 DELETE '/gone?recursive=true'; v2 DELETE /deleted; v2 PUT '/late?value=1'
	v2 DELETE '/late?prevValue=2'; v2 DELETE /network; v2 PUT '/late?value=2&ttl=1&prevExist=false'
	ctl put a 3
}
filled v2-log; version2; stop
filled v2-snapshot --snapshot-count 10; version2; stop
filled v2-deleted
v2 PUT '/a?value=1'; v2 DELETE /a; v2 PUT '/b?value=1'; v2 DELETE '/b?prevValue=1'
v2 DELETE "$(curl -sS --noproxy '*' -d value=1 $url/v2/keys/queue | grep -o '/queue/[0-9]*')"
ctl put a 3; stop

# random2 sends random requests of every kind, and changes the members in between. It writes the keys that etcd has at the end into the
# file "keys". The keys that POST made show whether a reader has counted every change, because that count is their name.
random2() {
	python3 - $url "$work/$name/keys" <<'END'
import json, random, socket, sys, time, urllib.error, urllib.parse, urllib.request
def send(method, path, body=None, **query):
    request = urllib.request.Request(sys.argv[1] + path + "?" + urllib.parse.urlencode(query), body and json.dumps(body).encode(), method=method)
    try:
        return json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))
    except urllib.error.HTTPError:
        return {}
def walk(node):
    return [node] + [n for child in node.get("nodes", []) for n in walk(child)]
def nodes():
    return sorted(walk(send("GET", "/v2/keys/", recursive="true")["node"])[1:], key=lambda n: n["key"])
def member(action, **body):
    return send("POST", "/v3/cluster/member/" + action, body)
peers = [socket.create_server(("127.0.0.1", port)) for port in (23793, 23794)]  # learners that never answer
random.seed(1)
for i in range(600):
    node = {"key": "/" + "/".join(random.choices("abcdef", k=random.randint(1, 3)))}
    if random.random() < 0.6:
        node = random.choice(nodes() or [node])
    index = node.get("modifiedIndex", 1)
    options = dict(value=random.choice("12"), dir="true", recursive="true", ttl=1, refresh="true", prevValue=random.choice("12"),
                   prevIndex=random.choice([index, index, index + 1]), prevExist=random.choice(["true", "false"]))
    query = {k: v for k, v in options.items() if random.random() < (0.7 if k == "value" else 0.2)}
    if "refresh" in query:
        query["ttl"] = 1
        query.pop("value", None)
    send(random.choice(["PUT", "PUT", "POST", "DELETE"]), "/v2/keys" + node["key"], **query)
    if i % 100 == 50:
        peer = ["http://127.0.0.1:23793"]
        learner = member("add", peerURLs=peer, isLearner=True)["member"]["ID"]
        member("add", peerURLs=["http://127.0.0.1:23794"], isLearner=True)  # too many learners
        member("update", ID=learner, peerURLs=["http://127.0.0.1:23792"])  # in use
        member("update", ID=learner, peerURLs=peer)
        member("remove", ID=learner)
        member("remove", ID=learner)
        time.sleep(2)
    if i % 100 == 99:
        send("POST", "/v2/keys/count", value=1)
time.sleep(2)
send("POST", "/v2/keys/count", value=1)
open(sys.argv[2], "w").write("".join(n["key"] + "\n" for n in nodes() if not n.get("dir")))
END
	ctl put a 3
}
filled v2-random; random2; stop
filled v2-random-snapshot --snapshot-count 350; random2; stop

# Cut off most of the zeros that etcd reserves at the end of its log.
cd "$work" && python3 - "$out" <<'END'
import pathlib, sys, zipfile
with zipfile.ZipFile(sys.argv[1], "w", zipfile.ZIP_DEFLATED) as z:
    for p in sorted(p for p in pathlib.Path().rglob("*") if p.is_file() and p.suffix != ".tmp"):
        b = p.read_bytes()
        z.writestr(str(p), b[:len(b.rstrip(b"\0")) // 8 * 8 + 64] if p.suffix == ".wal" else b)
END
