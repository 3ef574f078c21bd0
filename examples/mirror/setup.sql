-- A table of 100,000 rows, triggers that record the ids of changed rows, and an empty copy. For MySQL and MariaDB.
CREATE DATABASE shop;
CREATE DATABASE shop_copy;
CREATE TABLE shop.orders (id BIGINT PRIMARY KEY, amount BIGINT);
CREATE TABLE shop_copy.orders LIKE shop.orders;
INSERT INTO shop.orders
    WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n < 499)
    SELECT 500 * a.n + b.n, 0 FROM numbers a, numbers b WHERE a.n < 200;

CREATE TABLE shop.changes (seq BIGINT AUTO_INCREMENT PRIMARY KEY, id BIGINT);
CREATE TRIGGER shop.inserted AFTER INSERT ON shop.orders FOR EACH ROW INSERT INTO shop.changes (id) VALUES (NEW.id);
CREATE TRIGGER shop.deleted AFTER DELETE ON shop.orders FOR EACH ROW INSERT INTO shop.changes (id) VALUES (OLD.id);
CREATE TRIGGER shop.updated AFTER UPDATE ON shop.orders FOR EACH ROW
    INSERT INTO shop.changes (id) VALUES (OLD.id), (NEW.id);
