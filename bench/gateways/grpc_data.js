// The callers of bench/gateways/grpc_data.py. Each line of input describes one run, and each line of output is its result.
const readline = require("node:readline");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [protos, nokvAddress, etcdAddress] = process.argv.slice(2);
const KEYS = Array.from({ length: 1000 }, (_, number) => Buffer.from(`key-${number}`));
const VALUE = Buffer.alloc(100, "v");

function connect(file, service, address) {
  const definition = loader.loadSync(file, { includeDirs: [protos] });
  const Client = grpc.makeClientConstructor(definition[service], service);
  return new Client(address, grpc.credentials.createInsecure(), { "grpc.enable_http_proxy": 0 });
}

const nokv = connect("nokv/pb/data.proto", "nokv.data.v1.Data", nokvAddress);
const etcd = connect(`${__dirname}/grpc_etcd.proto`, "etcdserverpb.KV", etcdAddress);

function call(client, method, request) {
  return new Promise((resolve, reject) => {
    client[method](request, (error, response) => (error ? reject(error) : resolve(response)));
  });
}

function check([found]) {
  if (!VALUE.equals(found.value)) throw new Error("a get has returned a wrong value");
}

const OPERATIONS = {
  "nokv put": (key) => call(nokv, "Put", { key, value: VALUE }),
  "etcd put": (key) => call(etcd, "Put", { key, value: VALUE }),
  "nokv get": async (key) => check((await call(nokv, "Get", { keys: [key] })).results),
  "etcd get": async (key) => check((await call(etcd, "Range", { key })).kvs),
};

async function run({ operation, callers, seconds, calls_min: callsMin }) {
  const began = performance.now();
  let calls = 0;
  async function caller() {
    while (calls < callsMin || performance.now() < began + seconds * 1000) {
      await OPERATIONS[operation](KEYS[calls++ % KEYS.length]);
    }
  }
  await Promise.all(Array.from({ length: callers }, caller));
  return { calls, seconds: (performance.now() - began) / 1000 };
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    console.log(JSON.stringify(await run(JSON.parse(line))));
  }
  nokv.close();
  etcd.close();
}

main();
