-- The statements of pgbench's own transaction. As one call, they cost an emulated guest far less.
create function tpcb(a int, b int, t int, d int) returns int language plpgsql as $$
declare balance int;
begin
    update pgbench_accounts set abalance = abalance + d where aid = a;
    select abalance into balance from pgbench_accounts where aid = a;
    update pgbench_tellers set tbalance = tbalance + d where tid = t;
    update pgbench_branches set bbalance = bbalance + d where bid = b;
    insert into pgbench_history (tid, bid, aid, delta, mtime) values (t, b, a, d, now());
    return balance;
end $$;

-- Updates a row in each block, as minutes of load would: the first update after a checkpoint logs
-- the whole block.
update pgbench_accounts set abalance = abalance
    where aid = any (array(select generate_series(1, 200000, 61)));
select true;
